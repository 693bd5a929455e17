package cmdutil

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// RareSection is the title of the last section in a command's help. That section lists the
// subcommands that most operators never need.
const RareSection = "Rarely Needed"

// Rare returns the help section that lists commands as rarely needed.
func Rare(commands ...*cobra.Command) Section { return NewSection(RareSection, commands...) }

// WithRare moves the existing subcommands of a command group under the heading "Everyday", adds the
// given commands under the heading RareSection, and returns the group.
func WithRare(group *cobra.Command, rare ...*cobra.Command) *cobra.Command {
	everyday := slices.Clone(group.Commands())
	group.RemoveCommand(everyday...)
	return AddSections(group, NewSection("Everyday", everyday...), Rare(rare...))
}

// keywordsAnnotation is the key of the annotation in which SuggestEverywhere stores its words.
const keywordsAnnotation = "keywords"

// SuggestEverywhere suggests c to a user who types one of the words as an unknown command, at any
// level of the command tree. It returns c.
func SuggestEverywhere(c *cobra.Command, words ...string) *cobra.Command {
	if c.Annotations == nil {
		c.Annotations = map[string]string{}
	}
	c.Annotations[keywordsAnnotation] = strings.Join(words, " ")
	return c
}

// suggestedFor searches the command tree below parent, and returns the paths of the commands for which
// the given word was passed to SuggestEverywhere. typedGroup is the command group after which the user
// typed the word. The paths of commands below typedGroup are relative to it, and all others are complete.
func suggestedFor(parent, typedGroup *cobra.Command, word string) (found []string) {
	for _, c := range parent.Commands() {
		if c != typedGroup && slices.Contains(strings.Fields(c.Annotations[keywordsAnnotation]), word) {
			found = append(found, strings.TrimPrefix(c.CommandPath(), typedGroup.CommandPath()+" "))
		}
		found = append(found, suggestedFor(c, typedGroup, word)...)
	}
	return found
}
