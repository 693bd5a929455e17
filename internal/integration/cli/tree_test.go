package cli_test

import (
	"slices"
	"testing"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

func TestTreeIsSmallAndHasNoAliases(t *testing.T) {
	words := slices.DeleteFunc(cmdutil.SubcommandNames(clitest.Root()), func(word string) bool {
		return word == "help" || word == "completion" || word == "version"
	})
	if len(words) > 20 {
		t.Errorf("%d top-level words, want at most 20: %v", len(words), words)
	}
	clitest.ForEachCommand(func(_ []string, c *cobra.Command) {
		if len(c.Aliases) > 0 {
			t.Errorf("%s has the aliases %v", c.CommandPath(), c.Aliases)
		}
	})
}
