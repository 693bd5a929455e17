package cmdutil

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/trait"
)

// Group returns a command that only contains subcommands.
func Group(use, short, long string, subs ...*cobra.Command) *cobra.Command {
	c := &cobra.Command{Use: use, Short: short, Long: long}
	requireSubcommand(c)
	addSubcommands(c, subs...)
	return c
}

// IsGroup reports whether c only contains subcommands, and does nothing itself. Having subcommands
// is not enough: "muster dev" has a subcommand, but can also be run without it.
func IsGroup(c *cobra.Command) bool {
	return c.HasSubCommands() && (c.Annotations["group"] != "" || c.Name() == "completion")
}

// requireSubcommand makes c fail with a list of its subcommands, or with suggestions if
// the given one is unknown.
func requireSubcommand(c *cobra.Command) {
	c.Annotations = map[string]string{"group": "true"}
	c.Args = func(c *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		if slices.Contains(removalWords, args[0]) && hasRemovalCommand(c) {
			return Usagef(`unknown command %q for %q: see "muster help removal" to choose a command`, args[0], c.CommandPath())
		}
		if s := suggestions(c, args[0]); len(s) > 0 {
			return Usagef("unknown command %q for %q: did you mean %s?", args[0], c.CommandPath(), strings.Join(s, " or "))
		}
		if !c.HasParent() { // The root has too many commands to list.
			return Usagef("unknown command %q for %q", args[0], c.CommandPath())
		}
		return Usagef("unknown command %q for %q; available commands: %s", args[0], c.CommandPath(), strings.Join(SubcommandNames(c), ", "))
	}
	c.RunE = func(c *cobra.Command, _ []string) error {
		// A bare "muster" prints the help, unless a script expects JSON or YAML.
		if !c.HasParent() && !slices.Contains([]string{"json", "yaml"}, c.Flag("output").Value.String()) {
			return c.Help()
		}
		return Usagef("%s: missing subcommand: %s", c.CommandPath(), strings.Join(SubcommandNames(c), ", "))
	}
}

// removalWords are the verbs that users of other tools may type to remove something.
var removalWords = []string{"rm", "delete", "remove", "destroy", "decommission"}

// hasRemovalCommand reports whether c or a command below it is in "muster help removal".
func hasRemovalCommand(c *cobra.Command) bool {
	return trait.Has(c, trait.Removal) || slices.ContainsFunc(c.Commands(), hasRemovalCommand)
}

// suggestions returns the commands that a user may have meant by typing the given word, which is
// not a subcommand of c. It prefers up to three commands that have registered the word with
// SuggestEverywhere, or that have the word as their name and are two levels below c. If there are
// none, it returns c's subcommands with a similar name.
func suggestions(c *cobra.Command, word string) (found []string) {
	found = suggestedFor(c.Root(), c, word)
	for _, group := range c.Commands() {
		path := group.Name() + " " + word
		if slices.Contains(SubcommandNames(group), word) && !slices.Contains(found, path) {
			found = append(found, path)
		}
	}
	if len(found) > 0 {
		return found[:min(len(found), 3)]
	}
	// Allow fewer edits for a short word, because two edits turn any two-letter word into any other.
	c.SuggestionsMinimumDistance = min(2, len(word)-1)
	return slices.Compact(c.SuggestionsFor(word))
}

// SubcommandNames returns the names of c's available subcommands.
func SubcommandNames(c *cobra.Command) (verbs []string) {
	for _, s := range c.Commands() {
		if s.IsAvailableCommand() {
			verbs = append(verbs, s.Name())
		}
	}
	return verbs
}

// A Section is a heading in a command's help and the subcommands under it.
type Section struct {
	title    string
	commands []*cobra.Command
}

// NewSection returns the section with the heading "TITLE Commands".
func NewSection(title string, commands ...*cobra.Command) Section {
	return Section{title, commands}
}

// AddSections adds subcommands to parent under headings, and returns parent.
func AddSections(parent *cobra.Command, sections ...Section) *cobra.Command {
	for _, s := range sections {
		parent.AddGroup(&cobra.Group{ID: s.title, Title: s.title + " Commands:"})
		for _, c := range s.commands {
			c.GroupID = s.title
		}
		addSubcommands(parent, s.commands...)
	}
	return parent
}

// addSubcommands adds commands to parent, and makes Cobra suggest them to users who type the verbs
// of other tools, such as "list" for "ls". If a command has no Args, its arguments are validated
// against its usage line.
func addSubcommands(parent *cobra.Command, commands ...*cobra.Command) {
	for _, c := range commands {
		if c.Args == nil {
			c.Args = usageArgs
		}
		switch c.Name() {
		case "ls":
			c.SuggestFor = append(c.SuggestFor, "list")
		case "rm", "revoke":
			c.SuggestFor = removalWords
		}
	}
	parent.AddCommand(commands...)
}

// ExactArgs returns a validator that requires one argument for each placeholder in want. Its error
// names the placeholders that are missing.
func ExactArgs(want ...string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		switch {
		case len(args) < len(want):
			return Usagef("%s: missing %s", c.CommandPath(), strings.Join(want[len(args):], " "))
		case len(args) > len(want):
			return Usagef("%s: unexpected argument %q", c.CommandPath(), args[len(want)])
		}
		return nil
	}
}

// usageArgs validates the number of arguments against c's usage line, in which brackets mark an
// optional argument, and "..." marks an argument that may be repeated.
func usageArgs(c *cobra.Command, args []string) error {
	use, _, _ := strings.Cut(c.Use, " --") // drop any flags at the end of the usage line
	required, optional, _ := strings.Cut(use, " [")
	want := strings.Fields(strings.ReplaceAll(required, "...", ""))[1:] // without the command's name
	maxArgs := len(want) + len(strings.Fields(optional))
	if strings.Contains(use, "...") {
		maxArgs = len(args)
	}
	if len(args) < len(want) {
		return ExactArgs(want...)(c, args)
	}
	if len(args) > maxArgs {
		return Usagef("%s: unexpected argument %q", c.CommandPath(), args[maxArgs])
	}
	return nil
}
