package cli_test

import (
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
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

// mentionedCommands matches the words after "muster", and the commands of status items, of the
// planner's advice and of explanations, which lack that word.
var mentionedCommands = regexp.MustCompile(`(?:[ "'(` + "`" + `]muster |` +
	`(?:l\.add\(.*, "|reportAdvice\(.*?Attention\w+, "|\.suggest\("))([a-z][a-z-]*(?: [a-z][a-z-]*){0,3})`)

// notCommands matches articles, and the labels that are part of keys and signatures.
var notCommands = regexp.MustCompile(`\ba muster |"muster (claim codes|machine uuid|erasure marker|audit log|audit archive)|"muster "\)`)

// Every command exists that a message, a template or a packaged file names.
func TestMentionedCommandsExist(t *testing.T) {
	root := clitest.Root()
	// In a sentence, "muster" is followed by a verb such as "never" or "uses", and not by one of these.
	nouns := map[string]bool{"node": true, "registration": true, "placement": true, "explain": true, "plan": true, "login": true}
	clitest.ForEachCommand(func(_ []string, c *cobra.Command) { nouns[c.Name()] = nouns[c.Name()] || c.HasSubCommands() })
	count := 0
	check := func(path string, _ fs.DirEntry, err error) error {
		if err != nil || strings.HasSuffix(path, "_test.go") || !slices.Contains([]string{".go", ".html", ".yml", ".service", ".sh"}, filepath.Ext(path)) {
			return err
		}
		for line := range strings.Lines(clitest.ReadText(t, path)) {
			if !strings.Contains(line, "muster ") && !strings.Contains(path, "domain") || strings.HasPrefix(strings.TrimSpace(line), "//") {
				continue
			}
			for _, m := range mentionedCommands.FindAllStringSubmatch(notCommands.ReplaceAllString(line, ""), -1) {
				words := strings.Fields(m[1])
				if !nouns[words[0]] {
					continue
				}
				count++
				// Prose may follow a whole command, but not a group.
				if c, rest, _ := root.Find(words); len(rest) > 0 && cmdutil.IsGroup(c) {
					t.Errorf("%s: %s has no command %q: %s", path, c.CommandPath(), rest[0], strings.TrimSpace(line))
				}
			}
		}
		return nil
	}
	for _, dir := range []string{"api", "client", "cmd", "internal", "packaging"} {
		if err := filepath.WalkDir(filepath.Join("../..", dir), check); err != nil {
			t.Fatal(err)
		}
	}
	if count < 500 {
		t.Errorf("found only %d commands", count)
	}
}
