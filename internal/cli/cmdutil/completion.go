package cmdutil

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// CompletionTimeout limits how long a shell completion may take. Tests raise it.
var CompletionTimeout = 2 * time.Second

// A Completer returns the candidates for an argument or flag. Each is a word,
// optionally followed by a tab and a description.
type Completer func(ctx context.Context, f Fleet, now CompletionRequest) ([]string, error)

// A CompletionRequest describes the command line before the word being completed.
type CompletionRequest struct {
	Verb     string // the name of the command, which may stand for a lifecycle verb
	Args     []string
	ReadOnly bool // the command only displays data, and so also accepts objects that have ended
}

// AllowedStates returns the states in which the request's verb is allowed. It returns nil if any
// state will do.
func (r CompletionRequest) AllowedStates(on lifecycle.Subject) map[string]bool {
	states := map[string]bool{}
	for _, t := range lifecycle.Transitions(lifecycle.Operator) {
		command, _, _ := strings.Cut(lifecycle.Command(on, t.Verb), " --")
		if t.Subject == on && t.Verb != "" && strings.HasSuffix(command, " "+r.Verb) {
			states[t.From] = true
		}
	}
	if len(states) == 0 {
		return nil
	}
	return states
}

// ForVerb returns list as if for a command with another name, or with none.
func ForVerb(list Completer, verb string) Completer {
	return func(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
		return list(ctx, f, CompletionRequest{Verb: verb})
	}
}

type completionKey struct {
	command *cobra.Command
	word    string
}

// Complete makes list complete the given words in c and the commands below it, and returns c. A word
// is a placeholder of the usage line, such as NAME, or a flag, such as --holder.
func (a *App) Complete(c *cobra.Command, list Completer, words ...string) *cobra.Command {
	return a.CompleteWith(c, a.FromFleet(list), words...)
}

// CompleteWith is like Complete, for candidates that do not come from the control plane.
func (a *App) CompleteWith(c *cobra.Command, f cobra.CompletionFunc, words ...string) *cobra.Command {
	if a.completions == nil {
		a.completions = map[completionKey]cobra.CompletionFunc{}
	}
	for _, word := range words {
		a.completions[completionKey{c, word}] = f
	}
	return c
}

// DocumentExtensions are the extensions of the files that hold modules and declarations.
var DocumentExtensions = []string{"yaml", "yml", "json"}

// Files lets the shell complete the files with the given extensions, or else all files.
func Files(extensions ...string) cobra.CompletionFunc {
	if len(extensions) == 0 {
		return cobra.FixedCompletions(nil, cobra.ShellCompDirectiveDefault)
	}
	return cobra.FixedCompletions(extensions, cobra.ShellCompDirectiveFilterFileExt)
}

// FromFleet returns a function that offers those candidates of list that start with what has been
// typed. Errors yield no candidates, because a completion cannot display them.
func (a *App) FromFleet(list Completer) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		ctx, cancel := context.WithTimeout(cmp.Or(c.Context(), context.Background()), CompletionTimeout)
		defer cancel()
		var words []string
		f, err := a.Connect(ctx)
		if err == nil {
			words, err = list(ctx, f, CompletionRequest{c.Name(), args, trait.Of(c)&(trait.ReadOnly|trait.Watchable) != 0})
		}
		return slices.DeleteFunc(words, func(w string) bool {
			return err != nil || !strings.HasPrefix(strings.ToLower(w), strings.ToLower(prefix)) || strings.HasPrefix(w, "\t")
		}), cobra.ShellCompDirectiveNoFileComp
	}
}

// Candidates returns one candidate for each distinct word that describe returns. The description may
// be empty.
func Candidates[T any](all []T, describe func(T) (word, description string)) (words []string) {
	seen := map[string]bool{}
	for _, object := range all {
		if word, description := describe(object); !seen[word] {
			seen[word] = true
			words = append(words, strings.TrimRight(display.Clean(word)+"\t"+display.Clean(description), "\t "))
		}
	}
	return words
}

// registerCompletions gives Cobra the completion of every argument and flag under c.
func (a *App) registerCompletions(c *cobra.Command) {
	for _, sub := range c.Commands() {
		a.registerCompletions(sub)
	}
	if accepted := argPlaceholders(c); c.ValidArgsFunction == nil && len(accepted) > 0 {
		c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
			at := len(args)
			if given := c.Flag("selector"); given != nil && given.Changed { // --selector replaces the first argument.
				at++
			}
			if strings.HasSuffix(c.Use, "]...") { // the last two placeholders alternate
				at = min(at, len(accepted)-2)
			}
			if strings.HasSuffix(c.Use, "MACHINE...") {
				at = 0
			}
			if at >= len(accepted) {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return a.completionOf(c, accepted[at])(c, args, prefix)
		}
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if v, ok := f.Value.(interface{ choices() []string }); ok {
			Must(c.RegisterFlagCompletionFunc(f.Name, cobra.FixedCompletions(v.choices(), cobra.ShellCompDirectiveNoFileComp)))
		} else if f.Value.Type() != "bool" {
			Must(c.RegisterFlagCompletionFunc(f.Name, a.completionOf(c, "--"+f.Name)))
		}
	})
}

// completionOf returns the completion of a word that c or its nearest parent declares. A placeholder
// such as take|keep lists its own candidates.
func (a *App) completionOf(c *cobra.Command, word string) cobra.CompletionFunc {
	for ; c != nil; c = c.Parent() {
		if f := a.completions[completionKey{c, word}]; f != nil {
			return f
		}
	}
	if strings.Contains(word, "|") {
		return cobra.FixedCompletions(strings.Split(word, "|"), cobra.ShellCompDirectiveNoFileComp)
	}
	return cobra.NoFileCompletions
}

// argPlaceholders returns the argument placeholders in a command's usage line.
func argPlaceholders(c *cobra.Command) []string {
	use, _, _ := strings.Cut(c.Use, " --")
	return strings.Fields(strings.NewReplacer("[", "", "]", "", "...", "").Replace(use))[1:]
}

// IsShellWord reports whether s is a single printable word.
func IsShellWord(s string) bool {
	return s != "" && !strings.ContainsAny(s, " \t\n") && api.Printable(s)
}
