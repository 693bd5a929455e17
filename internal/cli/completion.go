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

// completionTimeout limits how long a shell completion may take. Tests raise it.
var completionTimeout = 2 * time.Second

// A completer returns the candidates for an argument or flag. Each is a word,
// optionally followed by a tab and a description.
type completer func(ctx context.Context, f fleet, call completionRequest) ([]string, error)

// A completionRequest holds the command and arguments typed before the word being
// completed.
type completionRequest struct {
	command *cobra.Command
	args    []string
}

// flagValue returns the value typed so far for the named flag.
func (c completionRequest) flagValue(name string) string {
	if f := c.command.Flag(name); f != nil {
		return f.Value.String()
	}
	return ""
}

// registerCompletions registers completion for every argument and flag under c, keyed
// by its placeholder in the usage line. A placeholder with a special meaning in one
// command is listed in the table under the name of that command or its group.
func (a *app) registerCompletions(c *cobra.Command) {
	for _, sub := range c.Commands() {
		a.registerCompletions(sub)
	}
	if accepted := argPlaceholders(c); c.ValidArgsFunction == nil && len(accepted) > 0 {
		c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
			at := len(args)
			if given := c.Flag("selector"); given != nil && given.Changed { // --selector replaces the first argument.
				at++
			}
			if repeats := c.Name() == "label"; repeats {
				at = min(at, 1)
			}
			if at >= len(accepted) {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return a.completeWord(accepted[at], completionRequest{c, args}, prefix)
		}
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Value.Type() != "bool" {
			must(c.RegisterFlagCompletionFunc(f.Name, a.flagCompletion(f)))
		}
	})
}

// flagCompletion returns the function that completes the value of f.
func (a *app) flagCompletion(f *pflag.Flag) cobra.CompletionFunc {
	if v, ok := f.Value.(interface{ choices() []string }); ok {
		return cobra.FixedCompletions(v.choices(), cobra.ShellCompDirectiveNoFileComp)
	}
	if f.Name == "context" {
		return a.completeContextNames
	}
	return func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		return a.completeWord("--"+f.Name, completionRequest{c, args}, prefix)
	}
}

// argPlaceholders returns the argument placeholders in a command's usage line.
func argPlaceholders(c *cobra.Command) []string {
	use, _, _ := strings.Cut(c.Use, " --")
	words := strings.Fields(strings.NewReplacer("[", "", "]", "", "...", "", " | ", "|").Replace(use))
	return words[1:]
}

// completeWord returns the candidates for a placeholder that start with prefix. Errors
// yield no candidates, because a completion cannot display them.
func (a *app) completeWord(word string, now completionRequest, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
	none := cobra.ShellCompDirectiveNoFileComp
	if now.command.Name() == "plan" && word == "NODE|DISK|FILE|NAME" {
		word = now.whatIfPlaceholder()
	}
	if now.command.Name() == "add" && now.flagValue("shipped") == "true" {
		word = "SHIPPED"
	}
	if exts, is := fileCompletions[word]; is {
		if len(exts) == 0 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		if exts[0] == "/" {
			return nil, cobra.ShellCompDirectiveFilterDirs
		}
		return exts, cobra.ShellCompDirectiveFilterFileExt
	}
	list := completers[now.command.Name()+" "+word]
	if list == nil && now.command.HasParent() {
		list = completers[now.command.Parent().Name()+" "+word]
	}
	if list == nil {
		list = completers[word]
	}
	if list == nil {
		return nil, none
	}
	parent := now.command.Context()
	if parent == nil {
		parent = context.Background()
	}
	ctx, cancel := context.WithTimeout(parent, completionTimeout)
	defer cancel()
	f, err := a.connect(ctx)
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

// whatIfPlaceholder returns the placeholder of the argument that the given --what-if
// takes.
func (c completionRequest) whatIfPlaceholder() string {
	verb := c.flagValue("what-if")
	if i := slices.IndexFunc(whatIfOptions, func(x whatIfOption) bool { return x.verb == verb }); i >= 0 {
		return whatIfOptions[i].placeholder
	}
	return ""
}

// fileCompletions lists the placeholders that the shell completes: files with the given
// extensions, all files (nil) or directories ("/").
var fileCompletions = map[string][]string{
	"FILE": {"yaml", "yml", "json"}, "import FILE": {"csv"}, "DIR": {"/"}, "SOURCE": nil,
	"--file": nil, "--pcap": nil, "--disks": {"json"}, "--key-file": nil, "--ca": {"pem"}, "--kubeconfig": nil, "--host": nil,
	"--user-data": nil, "approve-setup --network": {"yaml", "yml"},
	"--dir": {"/"}, "--cache": {"/"},
}

// verbEvents maps the verbs that have no lifecycle event of their own to the verb whose
// transitions apply.
var verbEvents = map[string]string{"remove": "graceful-remove", "expunge-disk": "expunge", "remove-disk": "graceful-remove"}

// allowedStates returns the states in which the command, or its --what-if, is allowed.
// It returns nil if any state will do.
func (c completionRequest) allowedStates(on lifecycle.Subject) map[string]bool {
	verb := c.command.Name()
	if verb == "plan" {
		verb = c.flagValue("what-if")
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

// isReadOnly reports whether the command only displays data, and so also accepts
// objects that have ended.
func (c completionRequest) isReadOnly() bool {
	for p := c.command; p != nil; p = p.Parent() {
		if slices.Contains([]string{"show", "explain", "inventory", "report", "declaration", "owned", "grants", "log", "logs", "ls", "moves", "export", "events"}, p.Name()) {
			return true
		}
	}
	return false
}

// isShellWord reports whether s is a single printable word.
func isShellWord(s string) bool {
	return s != "" && !strings.ContainsAny(s, " \t\n") && api.Printable(s)
}
