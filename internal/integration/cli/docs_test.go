package cli_test

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/lifecycle"
)

// cliDocs renders the help of every command as one Markdown page.
func cliDocs(root *cobra.Command) string {
	var b strings.Builder
	b.WriteString("# CLI reference\n\nGenerated from the built-in help by `make generate`. Do not edit.\n\n")
	fmt.Fprintf(&b, "```text\n%s\n```\n", root.Long)
	fmt.Fprintf(&b, "\nGlobal flags:\n\n```text\n%s```\n", root.PersistentFlags().FlagUsages())
	var walk func(c *cobra.Command)
	walk = func(c *cobra.Command) {
		for _, s := range c.Commands() {
			if s.Name() == "help" || s.Hidden {
				continue
			}
			if s.IsAdditionalHelpTopicCommand() {
				fmt.Fprintf(&b, "\n## muster help %s\n\n%s.\n\n```text\n%s\n```\n", s.Name(), s.Short, s.Long)
				continue
			}
			if cmdutil.IsGroup(s) {
				fmt.Fprintf(&b, "\n## %s\n\n%s.\n", s.CommandPath(), s.Short)
				if s.Long != "" {
					fmt.Fprintf(&b, "\n%s\n", s.Long)
				}
				walk(s)
				continue
			}
			level := "##"
			if s.Parent() != root {
				level = "###"
			}
			fmt.Fprintf(&b, "\n%s %s\n\n", level, s.UseLine())
			if s.Long != "" {
				fmt.Fprintf(&b, "%s\n", s.Long)
			} else {
				fmt.Fprintf(&b, "%s.\n", s.Short)
			}
			if f := s.LocalFlags().FlagUsages(); f != "" {
				fmt.Fprintf(&b, "\n```text\n%s```\n", f)
			}
			if s.Example != "" {
				fmt.Fprintf(&b, "\n```sh\n%s\n```\n", undent(s.Example))
			}
			walk(s)
		}
	}
	walk(root)
	return b.String()
}

func undent(s string) string {
	lines := strings.Split(s, "\n")
	for i, l := range lines {
		lines[i] = strings.TrimPrefix(l, "  ")
	}
	return strings.Join(lines, "\n")
}

func TestDocsAreNotStale(t *testing.T) {
	const path = "../../../docs/reference/cli.md"
	got := cliDocs(clitest.Root())
	if *update {
		if err := os.MkdirAll("../../../docs", 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s is stale: make generate", path)
	}
}

// Every command needs a summary. Every leaf command also needs an example and a script
// test.
func TestEveryCommandHasExampleAndScript(t *testing.T) {
	scripts, err := os.ReadDir("testdata/script")
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, s := range scripts {
		b, err := os.ReadFile("testdata/script/" + s.Name())
		if err != nil {
			t.Fatal(err)
		}
		text.Write(b)
	}
	walkthrough, err := os.ReadFile("testdata/walk.txt")
	if err != nil {
		t.Fatal(err)
	}
	text.Write(walkthrough)
	for _, page := range []string{"burn-in-a-machine.md", "control-power.md", "diagnose-the-control-plane.md", "encrypt-disks.md", "erase-a-disk.md", "manage-a-fleet-from-git.md", "manage-bmc-accounts.md", "read-logs.md", "run-your-own-steps.md", "remove-a-machine.md", "run-virtual-machines.md", "send-events-to-a-webhook.md", "upgrade-muster.md", "use-ansible.md", "use-the-serial-console.md", "work-through-an-incident.md"} { // tests run their commands
		guide, err := os.ReadFile("../../../docs/how-to/" + page)
		if err != nil {
			t.Fatal(err)
		}
		text.Write(guide)
	}
	var walk func(c *cobra.Command)
	walk = func(c *cobra.Command) {
		for _, s := range c.Commands() {
			if s.Short == "" || strings.HasSuffix(s.Short, ".") {
				t.Errorf("%s: want a summary without a trailing period, got %q", s.CommandPath(), s.Short)
			}
			if cmdutil.IsGroup(s) || s.IsAdditionalHelpTopicCommand() {
				walk(s)
				continue
			}
			if !strings.Contains(s.Example, s.CommandPath()) {
				t.Errorf("%s: no example", s.CommandPath())
			}
			if !strings.Contains(text.String(), s.CommandPath()) {
				t.Errorf("%s: not used in any script test", s.CommandPath())
			}
		}
	}
	walk(clitest.Root())
}

// Every operator verb in the transition tables has a command.
func TestEveryVerbIsACommand(t *testing.T) {
	for _, on := range []lifecycle.Subject{lifecycle.Registrations, lifecycle.BootRecords, lifecycle.Machines, lifecycle.Nodes, lifecycle.Disks} {
		for _, i := range lifecycle.Help(on) {
			if err := clitest.CheckCommandLine(strings.Fields(lifecycle.Command(on, i.Verb))); err != nil {
				t.Error(err)
			}
		}
	}
}

// Every command prints its help on stdout and exits with code 0.
func TestHelpExitsZero(t *testing.T) {
	var walk func(c *cobra.Command)
	walk = func(c *cobra.Command) {
		var out, errs bytes.Buffer
		args := append(strings.Fields(c.CommandPath())[1:], "--help")
		code := cli.Run(context.Background(), cmdutil.Env{Stdout: &out, Stderr: &errs, Getenv: func(string) string { return "" }}, args)
		if code != 0 || errs.Len() > 0 || !c.IsAdditionalHelpTopicCommand() && !strings.Contains(out.String(), "Usage:") {
			t.Errorf("%v: exit %d, %s", args, code, errs.String())
		}
		for _, s := range c.Commands() {
			walk(s)
		}
	}
	walk(clitest.Root())
}
