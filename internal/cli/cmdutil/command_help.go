package cmdutil

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// RareSection is the title of the last section of a help, which has the commands that most operators never need.
const RareSection = "Rarely Needed"

// Rare returns the section RareSection.
func Rare(commands ...*cobra.Command) Section { return NewSection(RareSection, commands...) }

// WithRare puts the subcommands of a Group under the heading of everyday commands, adds rare ones, and returns it.
func WithRare(group *cobra.Command, rare ...*cobra.Command) *cobra.Command {
	everyday := slices.Clone(group.Commands())
	group.RemoveCommand(everyday...)
	return AddSections(group, NewSection("Everyday", everyday...), Rare(rare...))
}

const keywords = "keywords"

// SuggestEverywhere suggests c to a user who types one of the words as an unknown command, at any level. It returns c.
func SuggestEverywhere(c *cobra.Command, words ...string) *cobra.Command {
	if c.Annotations == nil {
		c.Annotations = map[string]string{}
	}
	c.Annotations[keywords] = strings.Join(words, " ")
	return c
}

// suggestedFor returns the commands below parent that SuggestEverywhere has declared for word, as they are
// typed after the group at. One that is elsewhere has its whole path.
func suggestedFor(parent, at *cobra.Command, word string) (found []string) {
	for _, c := range parent.Commands() {
		if c != at && slices.Contains(strings.Fields(c.Annotations[keywords]), word) {
			found = append(found, strings.TrimPrefix(c.CommandPath(), at.CommandPath()+" "))
		}
		found = append(found, suggestedFor(c, at, word)...)
	}
	return found
}
