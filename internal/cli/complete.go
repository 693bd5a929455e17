package cli

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// completionPatience bounds what a press of the tab key may cost.
const completionPatience = 2 * time.Second

// A lister offers what an argument or a flag may name: words, each with what people
// recognise behind a tab.
type lister func(ctx context.Context, f fleet, call call) ([]string, error)

// A call is what was typed before the word that is completed.
type call struct {
	command *cobra.Command
	args    []string
}

// flag is what was given for a flag so far.
func (c call) flag(name string) string {
	if f := c.command.Flag(name); f != nil {
		return f.Value.String()
	}
	return ""
}

// completeAll gives each argument and flag its completion, by the word that stands
// for it in the usage. Where that word means something else than elsewhere, the
// table has it below the name of the command or of its group.
func (a *app) completeAll(c *cobra.Command) {
	for _, sub := range c.Commands() {
		a.completeAll(sub)
	}
	if takes := placeholders(c); len(takes) > 0 {
		c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
			at := len(args)
			if given := c.Flag("selector"); given != nil && given.Changed { // it stands in the place of the first
				at++
			}
			if repeats := c.Name() == "label"; repeats {
				at = min(at, 1)
			}
			if at >= len(takes) {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return a.completion(takes[at], call{c, args}, prefix)
		}
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if _, has := c.GetFlagCompletionFunc(f.Name); has || f.Value.Type() == "bool" {
			return
		}
		must(c.RegisterFlagCompletionFunc(f.Name, func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
			return a.completion("--"+f.Name, call{c, args}, prefix)
		}))
	})
}

// placeholders are the words that stand for the arguments in a command's usage.
func placeholders(c *cobra.Command) []string {
	use, _, _ := strings.Cut(c.Use, " --")
	words := strings.Fields(strings.NewReplacer("[", "", "]", "", "...", "", " | ", "|").Replace(use))
	return words[1:]
}

// completion offers what a word may name that begins so. Whatever goes wrong is
// silence: the shell is not the place for an error.
func (a *app) completion(word string, now call, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
	none := cobra.ShellCompDirectiveNoFileComp
	if now.command.Name() == "plan" && word == "NODE|DISK|FILE|NAME" {
		word = now.what()
	}
	if now.command.Name() == "add" && now.flag("shipped") == "true" {
		word = "SHIPPED"
	}
	if exts, is := files[word]; is {
		if len(exts) == 0 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		if exts[0] == "/" {
			return nil, cobra.ShellCompDirectiveFilterDirs
		}
		return exts, cobra.ShellCompDirectiveFilterFileExt
	}
	list := completions[now.command.Name()+" "+word]
	if list == nil && now.command.HasParent() {
		list = completions[now.command.Parent().Name()+" "+word]
	}
	if list == nil {
		list = completions[word]
	}
	if list == nil {
		return nil, none
	}
	parent := now.command.Context()
	if parent == nil {
		parent = context.Background()
	}
	ctx, cancel := context.WithTimeout(parent, completionPatience)
	defer cancel()
	f, err := a.fleet(ctx)
	if err != nil {
		return nil, none
	}
	words, err := list(ctx, f, now)
	if err != nil {
		return nil, none
	}
	var out []cobra.Completion
	for _, w := range words {
		if strings.HasPrefix(strings.ToLower(w), strings.ToLower(prefix)) && !strings.HasPrefix(w, "\t") {
			out = append(out, w)
		}
	}
	return out, none
}

// what is the thing that a change is about which plan is to assume.
func (c call) what() string {
	verb := c.flag("what-if")
	if i := slices.IndexFunc(assumptions, func(x assumption) bool { return x.verb == verb }); i >= 0 {
		return assumptions[i].about
	}
	return ""
}

// files are what is completed by the shell: files with one of these ends, all of
// them, or directories.
var files = map[string][]string{
	"FILE": {"yaml", "yml", "json"}, "import FILE": {"csv"}, "DIR": {"/"}, "PLATFORM": nil,
	"--file": nil, "--pcap": nil, "--disks": {"json"}, "--key-file": nil, "--ca": {"pem"}, "--kubeconfig": nil, "--host": nil,
	"--dir": {"/"}, "--cache": {"/"}, "--zfs-modules": {"/"},
}

// verbEvents are the words for a node that are no event of its own, by the event
// that they need to be possible.
var verbEvents = map[string]string{"remove": "graceful-remove", "expunge-disk": "expunge", "remove-disk": "graceful-remove"}

// takes tells in which states a thing is that a command's verb, or what plan is to
// assume, changes; nil: the verb asks nothing of it.
func (c call) takes(on lifecycle.Subject) map[string]bool {
	verb := c.command.Name()
	if verb == "plan" {
		verb = c.flag("what-if")
	}
	if as, is := verbEvents[verb]; is {
		verb = as
	}
	states := map[string]bool{}
	for _, t := range lifecycle.Transitions(lifecycle.Operator) {
		if t.Subject == on && t.Verb == verb {
			states[t.From] = true
		}
	}
	if len(states) == 0 {
		return nil
	}
	return states
}

// reads tells whether a command only shows something, so that it also takes what
// has ended.
func (c call) reads() bool {
	for p := c.command; p != nil; p = p.Parent() {
		if slices.Contains([]string{"show", "explain", "inventory", "report", "declaration", "owned", "grants", "log", "ls", "moves", "export", "events"}, p.Name()) {
			return true
		}
	}
	return false
}

// oneWord tells whether a name can be typed as it is.
func oneWord(s string) bool {
	return s != "" && !strings.ContainsAny(s, " \t\n") && api.Printable(s)
}
