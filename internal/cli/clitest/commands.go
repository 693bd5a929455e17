package clitest

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/internal/cli"
	"muster.internal/internal/cli/cmdutil"
)

// Root returns a new command tree for tests that inspect commands without running them.
func Root() *cobra.Command { return cli.NewRoot(new(cmdutil.App)) }

// Command returns the command at a path such as "machine expunge", in a new tree.
func Command(t *testing.T, path string) *cobra.Command {
	t.Helper()
	c, rest, err := Root().Find(strings.Fields(path))
	if err != nil {
		t.Fatalf("no command %q: %v", path, err)
	}
	if len(rest) > 0 {
		t.Fatalf("no command %q: %s has no subcommand %q", path, c.CommandPath(), rest[0])
	}
	return c
}

// ForEachCommand calls the given function for the root and every visible command except
// "completion". The path holds the words that follow "muster" to select the command.
func ForEachCommand(do func(path []string, c *cobra.Command)) {
	var walk func(path []string, c *cobra.Command)
	walk = func(path []string, c *cobra.Command) {
		do(path, c)
		for _, s := range c.Commands() {
			if s.IsAvailableCommand() && s.Name() != "completion" {
				walk(append(slices.Clone(path), s.Name()), s)
			}
		}
	}
	walk(nil, Root())
}

// sharedTree caches one command tree for CheckCommandLine, which is called thousands of times. Sharing
// the tree is safe because CheckCommandLine never sets a flag's value.
var sharedTree struct {
	sync.Mutex
	root *cobra.Command
}

// CheckCommandLine returns an error if args name a command or flag that does not exist.
// It does not count arguments or validate values, because the documentation often abbreviates them.
func CheckCommandLine(args []string) error {
	sharedTree.Lock()
	defer sharedTree.Unlock()
	if sharedTree.root == nil {
		sharedTree.root = Root()
		sharedTree.root.InitDefaultCompletionCmd()
	}
	if len(args) > 0 && args[0] == "help" {
		args = args[1:]
	}
	c, rest, err := sharedTree.root.Find(args)
	if err != nil {
		return err
	}
	c.InitDefaultHelpFlag()
	// The callback discards each value, so that no flag of the shared tree is set.
	err = c.Flags().ParseAll(rest, func(*pflag.Flag, string) error { return nil })
	if err != nil && !errors.As(err, new(*pflag.ValueRequiredError)) {
		return err
	}
	if c.HasSubCommands() && c.Flags().NArg() > 0 {
		return fmt.Errorf("%s has no subcommand %q", c.CommandPath(), c.Flags().Arg(0))
	}
	return nil
}
