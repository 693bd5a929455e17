package cmdutil

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// Group returns a command that only contains subcommands.
func Group(use, short, long string, subs ...*cobra.Command) *cobra.Command {
	c := &cobra.Command{Use: use, Short: short, Long: long}
	requireSubcommand(c)
	addSubcommands(c, subs...)
	return c
}

// IsGroup reports whether c only contains subcommands. "muster dev" has one, but also runs itself.
func IsGroup(c *cobra.Command) bool {
	return c.HasSubCommands() && (c.Annotations["group"] != "" || c.Name() == "completion")
}

// requireSubcommand makes c fail with a list of its subcommands, or with suggestions if
// the given one is unknown.
func requireSubcommand(c *cobra.Command) {
	c.SuggestionsMinimumDistance, c.Annotations = 2, map[string]string{"group": "true"}
	c.Args = func(c *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		if s := slices.Compact(c.SuggestionsFor(args[0])); len(s) > 0 {
			return Usagef("unknown command %q for %q: did you mean %s?", args[0], c.CommandPath(), strings.Join(s, " or "))
		}
		if !c.HasParent() { // The root has too many commands to list.
			return Usagef("unknown command %q for %q", args[0], c.CommandPath())
		}
		return Usagef("unknown command %q for %q; available commands: %s", args[0], c.CommandPath(), strings.Join(SubcommandNames(c), ", "))
	}
	c.RunE = func(c *cobra.Command, _ []string) error {
		if !c.HasParent() && !slices.Contains([]string{"json", "yaml"}, c.Flag("output").Value.String()) { // A bare "muster" prints the help.
			return c.Help()
		}
		return Usagef("%s: missing subcommand: %s", c.CommandPath(), strings.Join(SubcommandNames(c), ", "))
	}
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

// addSubcommands adds commands to parent, and suggests them to users who type the
// verbs of other tools. A command without Args takes the arguments of its usage line.
func addSubcommands(parent *cobra.Command, commands ...*cobra.Command) {
	for _, c := range commands {
		if c.Args == nil {
			c.Args = usageArgs
		}
		switch c.Name() {
		case "ls":
			c.SuggestFor = []string{"list"}
		case "rm", "revoke":
			c.SuggestFor = []string{"delete", "remove"}
		}
	}
	parent.AddCommand(commands...)
}

// ExactArgs validates the number of arguments and names the missing ones.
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
// optional argument and three dots one that may be repeated.
func usageArgs(c *cobra.Command, args []string) error {
	use, _, _ := strings.Cut(c.Use, " --")
	required, optional, _ := strings.Cut(use, " [")
	want := strings.Fields(strings.TrimSuffix(required, "..."))[1:]
	most := len(want) + len(strings.Fields(optional))
	if strings.Contains(use, "...") {
		most = len(args)
	}
	if len(args) < len(want) {
		return ExactArgs(want...)(c, args)
	} else if len(args) > most {
		return Usagef("%s: unexpected argument %q", c.CommandPath(), args[most])
	}
	return nil
}
