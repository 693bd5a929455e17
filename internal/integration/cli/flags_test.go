package cli_test

import (
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

// forEachFlag calls do for every flag of every command, each in a fresh command tree.
func forEachFlag(t *testing.T, do func(t *testing.T, c *cobra.Command, f *pflag.Flag)) {
	t.Helper()
	fresh := func() *cobra.Command {
		return clitest.Root()
	}
	var walk func(path []string, c *cobra.Command)
	walk = func(path []string, c *cobra.Command) {
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if f.Name == "help" {
				return
			}
			again, _, err := fresh().Find(path)
			if err != nil {
				t.Fatal(err)
			}
			again.LocalFlags() // merges the persistent flags
			t.Run(strings.Join(append(path, f.Name), " "), func(t *testing.T) { do(t, again, again.Flag(f.Name)) })
		})
		for _, s := range c.Commands() {
			walk(append(path[:len(path):len(path)], s.Name()), s)
		}
	}
	walk(nil, fresh())
}

// setFlag parses and validates one flag value, as the CLI would.
func setFlag(c *cobra.Command, flag, value string) error {
	if err := c.ParseFlags([]string{"--" + flag + "=" + value}); err != nil {
		return cmdutil.FlagError(c, err)
	}
	return cmdutil.ValidateNonEmpty(c, nil)
}

// An empty value is rejected, unless the flag's help documents that it clears a
// setting.
func TestEmptyValuesAreRejected(t *testing.T) {
	t.Parallel()
	fleet := clitest.Start(t, 0)
	forEachFlag(t, func(t *testing.T, c *cobra.Command, f *pflag.Flag) {
		for _, value := range []string{"", "  "} {
			err := setFlag(c, f.Name, value)
			if strings.Contains(f.Usage, `"" clears`) {
				if err != nil {
					t.Errorf("%q: %v", value, err)
				}
				continue
			}
			if !errors.As(err, new(*cmdutil.UsageError)) || !strings.HasPrefix(err.Error(), "--"+f.Name) {
				t.Errorf("%q: %v", value, err)
			}
		}
	})
	for _, args := range []string{"machine show", "machine readmit", "machine forget", "machine expunge", "auth token revoke", "auth key revoke",
		"disk keep", "boot enable", "machine identity accept", "auth operator rm", "image rm", "machine logs --setup", "boot explain", "auth window show"} {
		words := append(strings.Fields(args), "")
		if args == "machine expunge" {
			words = append(words, "--reason", "x")
		}
		if code, output := runCommand(fleet, io.Discard, words...); code != cmdutil.ExitUsage || !strings.Contains(output, "is empty") {
			t.Errorf("%s with an empty argument: exit %d, %s", args, code, output)
		}
	}
	// With an unset variable among several, setup would erase the disk that it was to name.
	for _, flags := range []string{"--exclude=A --exclude=", "--exclude= --exclude=A", "--disks=A --disks="} {
		if code, output := runCommand(fleet, io.Discard, strings.Fields("machine approve S1 "+flags)...); code != cmdutil.ExitUsage || !strings.Contains(output, "is empty") {
			t.Errorf("%s: exit %d, %s", flags, code, output)
		}
	}
}

// An overlong value, such as a file's content in place of its name, is rejected without
// being echoed.
func TestOverlongValuesAreRejected(t *testing.T) {
	t.Parallel()
	fleet := clitest.Start(t, 0)
	for _, args := range [][]string{
		{"auth", "token", "revoke", strings.Repeat("x", cmdutil.MaxArgLen+1)},
		{"machine", "approve", "--dry-run", "SIM00001", "--hostname", strings.Repeat("x", cmdutil.MaxArgLen+1)},
		{"machine", "approve", "--dry-run", "SIM00001", "--exclude", "sda," + strings.Repeat("x", cmdutil.MaxArgLen+1)},
	} {
		if code, output := runCommand(fleet, io.Discard, args...); code != cmdutil.ExitUsage || !strings.Contains(output, "is longer than 4096 bytes") || strings.Contains(output, "xxx") {
			t.Errorf("%.30q: exit %d, %.200s", args, code, output)
		}
	}
}

// Numeric flags reject invalid and out-of-range values, without exposing parser errors.
func TestNumbersAreBounded(t *testing.T) {
	t.Parallel()
	fleet := clitest.Start(t, 0)
	forEachFlag(t, func(t *testing.T, c *cobra.Command, f *pflag.Flag) {
		var want string
		switch f.Value.Type() {
		case "int", "int64", "uint", "uint16":
			want = "is not an integer from "
		case "duration":
			want = "is not a duration such as "
		case "float64":
			want = "is not a number"
		case "bool":
			want = "is not true or false"
		default:
			return
		}
		for _, value := range []string{"x", "1e400", "-99999999999999999999", "99999999999999999999"} {
			if f.Value.Type() == "float64" && strings.HasSuffix(value, "9") {
				continue
			}
			err := setFlag(c, f.Name, value)
			if !errors.As(err, new(*cmdutil.UsageError)) || !strings.HasPrefix(err.Error(), "--"+f.Name+": ") || !strings.Contains(err.Error(), want) {
				t.Errorf("%q: %v", value, err)
			}
		}
	})
	for _, c := range []struct {
		args string
		exit int
	}{
		{"auth window open auto-approve --for 2h --limit 0", cmdutil.ExitUsage},
		{"auth window open auto-approve --for 2h --limit 1000001", cmdutil.ExitUsage},
		{"auth window open auto-approve --for 2h --limit 1000000", cmdutil.ExitOK},
		{"audit ls --limit 0", cmdutil.ExitUsage},
		{"audit ls --limit -1", cmdutil.ExitUsage},
		{"audit ls --until 1h --follow", cmdutil.ExitUsage},
		{"audit ls --limit 1", cmdutil.ExitOK},
		{"auth key create --scope full --expires 0s", cmdutil.ExitUsage},
	} {
		if code, output := runCommand(fleet, io.Discard, strings.Fields(c.args)...); code != c.exit {
			t.Errorf("%s: exit %d, %s", c.args, code, output)
		}
	}
}

// No flag's help shows an empty default.
func TestHelpHasNoEmptyDefault(t *testing.T) {
	forEachFlag(t, func(t *testing.T, c *cobra.Command, f *pflag.Flag) {
		if text := c.LocalFlags().FlagUsages(); strings.Contains(text, "(default )") {
			t.Error(text)
		}
	})
}
