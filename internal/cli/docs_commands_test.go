package cli

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"muster.internal/internal/testbed"
)

var (
	inlineCode = regexp.MustCompile("`([^`]+)`")
	// musterCommand matches an invocation up to the next pipe, redirection or comment.
	musterCommand = regexp.MustCompile(`(?m)(?:^|\| )(?:\$ )?(?:\./|bin/)?muster ([^|>#\n]+)`)
)

// documentedCommands returns the arguments of each muster command in a page's shell
// blocks and inline code.
func documentedCommands(page testbed.Page) [][]string {
	code := page.Blocks("sh")
	for _, session := range page.Blocks("console") {
		for line := range strings.Lines(session) {
			if strings.HasPrefix(line, "$ ") {
				code = append(code, line)
			}
		}
	}
	for _, m := range inlineCode.FindAllStringSubmatch(page.Prose(), -1) {
		code = append(code, strings.ReplaceAll(m[1], "\n", " "))
	}
	var commands [][]string
	for _, text := range code {
		for _, m := range musterCommand.FindAllStringSubmatch(strings.ReplaceAll(text, "\\\n", " "), -1) {
			commands = append(commands, strings.Fields(m[1]))
		}
	}
	return commands
}

// checkCommandLine returns an error if args name a command or flag that does not exist.
// It does not count arguments or validate values, which the pages often abbreviate.
func checkCommandLine(args []string) error {
	root := (&app{env: env{getenv: func(string) string { return "" }}}).rootCmd()
	root.InitDefaultCompletionCmd()
	if len(args) > 0 && args[0] == "help" {
		args = args[1:]
	}
	c, rest, err := root.Find(args)
	if err != nil {
		return err
	}
	c.InitDefaultHelpFlag()
	err = c.Flags().ParseAll(rest, func(*pflag.Flag, string) error { return nil })
	if err != nil && !errors.As(err, new(*pflag.ValueRequiredError)) {
		return err
	}
	if c.HasSubCommands() && c.Flags().NArg() > 0 {
		return fmt.Errorf("%s has no subcommand %q", c.CommandPath(), c.Flags().Arg(0))
	}
	return nil
}

func TestDocumentedCommandsExist(t *testing.T) {
	// The changelog lists old names, and the generated pages have their own tests.
	skipped := []string{"CHANGELOG.md", "docs/reference/cli.md", "docs/reference/command-walkthrough.md"}
	count := 0
	for _, page := range testbed.Pages(t, "../..") {
		if slices.Contains(skipped, page.Path) {
			continue
		}
		for _, args := range documentedCommands(page) {
			count++
			if err := checkCommandLine(args); err != nil {
				t.Errorf("%s: muster %s: %v", page.Path, strings.Join(args, " "), err)
			}
		}
	}
	if count < 100 {
		t.Errorf("found only %d commands", count)
	}
	for _, wrong := range []string{"nodes ls", "node lst", "node ls --everything", "help nothing"} {
		if checkCommandLine(strings.Fields(wrong)) == nil {
			t.Errorf("muster %s was accepted", wrong)
		}
	}
}
