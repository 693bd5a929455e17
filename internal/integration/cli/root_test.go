package cli_test

import (
	"bytes"
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/api"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

// requiredArgs returns the placeholders of a command's required arguments.
func requiredArgs(c *cobra.Command) (all []string) {
	use, _, _ := strings.Cut(c.Use, " --")
	for _, w := range strings.Fields(use)[1:] {
		if strings.HasPrefix(w, "[") {
			break
		}
		all = append(all, w)
	}
	return all
}

// checkUsageError checks that args fail as a usage error in both output formats: exit
// code 2, a help hint and nothing on stdout.
func checkUsageError(fleet *clitest.Fleet, args []string, want ...string) {
	t := fleet.T
	t.Helper()
	for _, format := range []string{"table", "json"} {
		var out bytes.Buffer
		code, output := runCommand(fleet, &out, append(append([]string{}, args...), "-o", format)...)
		if code != cmdutil.ExitUsage || out.Len() > 0 {
			t.Errorf("%q (%s): exit %d, %.200s%.200s", args, format, code, output, out.String())
			continue
		}
		if format == "json" {
			var p struct {
				api.Problem
				Hint string `json:"hint"`
			}
			if err := json.Unmarshal([]byte(output), &p); err != nil || p.Code != api.CodeInvalid || p.Detail == "" || !strings.Contains(p.Hint, "--help") {
				t.Errorf("%q: %v, %s", args, err, output)
			}
			output = p.Detail
		} else if !strings.Contains(output, "muster: hint: muster") {
			t.Errorf("%q: missing help hint: %s", args, output)
		}
		for _, word := range want {
			if !strings.Contains(output, word) {
				t.Errorf("%q (%s): error does not contain %q: %s", args, format, word, output)
			}
		}
	}
}

// Every command has help, and reports every invalid invocation as a usage error in both
// output formats.
func TestUsageErrorsForEveryCommand(t *testing.T) {
	t.Parallel()
	fleet := clitest.Start(t, 0)
	clitest.ForEachCommand(func(path []string, c *cobra.Command) {
		with := func(more ...string) []string { return append(append([]string{}, path...), more...) }
		var out bytes.Buffer
		if code, output := runCommand(fleet, &out, with("--help")...); code != 0 || output != "" || !strings.Contains(out.String(), "Usage:") || !cmdutil.IsGroup(c) && c.Name() != "help" && !strings.Contains(out.String(), "Examples:") {
			t.Errorf("%q --help: exit %d, %s%.200s", path, code, output, out.String())
		}
		if c.Name() == "help" {
			return
		}
		checkUsageError(fleet, with("--no-such-flag"), "no-such-flag")
		if cmdutil.IsGroup(c) {
			for _, verb := range cmdutil.SubcommandNames(c) {
				if !strings.Contains(out.String(), verb) {
					t.Errorf("%q --help does not list %s", path, verb)
				}
			}
			checkUsageError(fleet, with("no-such-verb"), "no-such-verb")
			checkUsageError(fleet, with("no-such-verb", "--help"), "no-such-verb")
			checkUsageError(fleet, append([]string{"help"}, with("no-such-verb")...), "no-such-verb")
			if len(path) > 0 {
				checkUsageError(fleet, path, cmdutil.SubcommandNames(c)...)
				checkUsageError(fleet, with("no-such-verb"), cmdutil.SubcommandNames(c)...)
			}
			return
		}
		for n := range requiredArgs(c) {
			checkUsageError(fleet, with(strings.Fields(strings.Repeat("x1y2 ", n))...))
		}
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if bad := badValue(f); bad != "" {
				checkUsageError(fleet, with("--"+f.Name+"="+bad), "--"+f.Name)
			}
		})
	})
}

// badValue returns a value that f rejects, or "" if it accepts any.
func badValue(f *pflag.Flag) string {
	if strings.HasPrefix(reflect.TypeOf(f.Value).Name(), "choice[") || f.Value.Type() != "string" && !strings.Contains(f.Value.Type(), "string") {
		return "no-such-value"
	}
	return ""
}

// The disk list hides decommissioned disks unless --all is given, and reports how many
// are hidden. Disks are sorted by path.
func TestListsHideDecommissioned(t *testing.T) {
	t.Parallel()
	r := startRack(t, nil)
	r.AddNode("8DZ6J93", "old1")
	r.Succeed("machine remove old1 --yes" + clitest.Wait)
	if _, out, notes := r.Run("", "disk ls"); strings.Contains(out, "PHYG0123") || !strings.Contains(notes, "2 disks not shown; use --all") {
		t.Errorf("disk ls: %s%s", out, notes)
	}
	if _, out, notes := r.Run("", "disk ls --all"); !strings.Contains(out, "PHYG0123") || notes != "" {
		t.Errorf("disk ls --all: %s%s", out, notes)
	}
	r.Succeed(`disk adopt web1 "PHLJ9 B"`)
	r.Succeed("disk ls", `(?s)/dev/sda.*/dev/sdb.*/dev/sdy`)
}

// Color is used only when it is enabled for a terminal.
func TestColorOnlyOnTerminals(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	for _, color := range []bool{false, true} {
		var out bytes.Buffer
		e := f.NewEnv("")
		e.Stdout, e.Stderr, e.Color = &out, &out, color
		if code := cli.Run(t.Context(), e, []string{"status"}); code != 0 || strings.Contains(out.String(), "\x1b[") != color {
			t.Errorf("color %v: exit %d\n%q", color, code, out.String())
		}
	}
}
