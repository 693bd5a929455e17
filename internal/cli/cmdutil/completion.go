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
type Completer func(ctx context.Context, f Fleet, request CompletionRequest) ([]string, error)

// A CompletionRequest describes the command line before the word being completed.
type CompletionRequest struct {
	Verb string   // the name of the command, such as "drain"; see AllowedStates
	Args []string // the arguments that are already typed
	// ReadOnly is set if the command only displays data, and so also accepts decommissioned
	// objects, such as former nodes, as arguments.
	ReadOnly bool
}

// AllowedStates returns the states that an object of the given kind must be in for the command
// being completed to apply to it. It returns nil if the command causes no state transition of
// package lifecycle, which means that any state will do.
func (r CompletionRequest) AllowedStates(kind lifecycle.Subject) map[string]bool {
	states := map[string]bool{}
	for _, t := range lifecycle.Transitions(lifecycle.Operator) {
		// Take the transition's CLI command, such as "machine drain", without any flags, and compare
		// its last word with the command being completed.
		command, _, _ := strings.Cut(lifecycle.Command(kind, t.Verb), " --")
		if t.Subject == kind && t.Verb != "" && strings.HasSuffix(command, " "+r.Verb) {
			states[t.From] = true
		}
	}
	if len(states) == 0 {
		return nil
	}
	return states
}

// ForVerb wraps a Completer so that it sees the given verb as the name of the command, and no
// arguments. With an empty verb, the Completer offers objects whatever their lifecycle state.
func ForVerb(list Completer, verb string) Completer {
	return func(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
		return list(ctx, f, CompletionRequest{Verb: verb})
	}
}

type completionKey struct {
	command *cobra.Command
	word    string
}

// Complete registers a Completer as the shell completion for the given words, in c and the commands below
// it, and returns c. A word is a placeholder of the usage line, such as NAME, or a flag, such as
// --holder.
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

// Files lets the shell complete the names of files with the given extensions, or of all files if no
// extension is given.
func Files(extensions ...string) cobra.CompletionFunc {
	if len(extensions) == 0 {
		return cobra.FixedCompletions(nil, cobra.ShellCompDirectiveDefault)
	}
	return cobra.FixedCompletions(extensions, cobra.ShellCompDirectiveFilterFileExt)
}

// FromFleet returns a completion function that connects to the control plane, calls list(), and offers
// the candidates that start with what has been typed. After an error it offers no candidates,
// because a shell completion cannot display an error.
func (a *App) FromFleet(list Completer) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		ctx, cancel := context.WithTimeout(cmp.Or(c.Context(), context.Background()), CompletionTimeout)
		defer cancel()
		f, err := a.Connect(ctx)
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		readOnly := trait.Has(c, trait.ReadOnly) || trait.Has(c, trait.Watchable)
		words, err := list(ctx, f, CompletionRequest{c.Name(), args, readOnly})
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return slices.DeleteFunc(words, func(w string) bool {
			isOnlyDescription := strings.HasPrefix(w, "\t")
			return isOnlyDescription || !strings.HasPrefix(strings.ToLower(w), strings.ToLower(prefix))
		}), cobra.ShellCompDirectiveNoFileComp
	}
}

// Candidates turns objects into the "word<TAB>description" lines that a Completer returns. The
// describe function supplies both parts, and may leave the description empty. Repeated words are
// dropped.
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
	if placeholders := argPlaceholders(c); c.ValidArgsFunction == nil && len(placeholders) > 0 {
		c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
			// Find the placeholder of the argument that is being completed.
			position := len(args)
			if selector := c.Flag("selector"); selector != nil && selector.Changed {
				position++ // --selector replaces the first argument.
			}
			// In a usage line that ends like "KEY=VALUE [KEY-]...", the last two placeholders repeat
			// in any order. All such arguments are completed like the first of the two.
			if strings.HasSuffix(c.Use, "]...") {
				position = min(position, len(placeholders)-2)
			}
			// In a command that takes a list of machines, every argument is completed like the first.
			if strings.HasSuffix(c.Use, "MACHINE...") {
				position = 0
			}
			if position >= len(placeholders) {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return a.completionOf(c, placeholders[position])(c, args, prefix)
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

// completionOf returns the completion function for word, which is a placeholder or a flag. It uses
// the function registered on c, or else on c's nearest ancestor. A placeholder such as take|keep
// needs no function, because it lists its own candidates.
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

// argPlaceholders returns the argument placeholders in a command's usage line: the words between
// the command's name and its first flag, without brackets and ellipses.
func argPlaceholders(c *cobra.Command) []string {
	use, _, _ := strings.Cut(c.Use, " --")
	return strings.Fields(strings.NewReplacer("[", "", "]", "", "...", "").Replace(use))[1:]
}

// IsShellWord reports whether s is a single printable word.
func IsShellWord(s string) bool {
	return s != "" && !strings.ContainsAny(s, " \t\n") && api.Printable(s)
}
