package cli

import (
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// forEachFlag calls do for every flag of every command, each in a fresh command tree.
func forEachFlag(t *testing.T, do func(t *testing.T, c *cobra.Command, f *pflag.Flag)) {
	t.Helper()
	fresh := func() *cobra.Command {
		return (&app{env: env{getenv: func(string) string { return "" }}}).rootCmd()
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
		return flagError(c, err)
	}
	return validateNonEmpty(c, nil)
}

// An empty value is rejected, unless the flag's help documents that it clears a
// setting.
func TestEmptyValuesAreRejected(t *testing.T) {
	forEachFlag(t, func(t *testing.T, c *cobra.Command, f *pflag.Flag) {
		for _, value := range []string{"", "  "} {
			err := setFlag(c, f.Name, value)
			if strings.Contains(f.Usage, `"" clears`) {
				if err != nil {
					t.Errorf("%q: %v", value, err)
				}
				continue
			}
			if !errors.As(err, new(*usageError)) || !strings.HasPrefix(err.Error(), "--"+f.Name) {
				t.Errorf("%q: %v", value, err)
			}
		}
	})
	for _, args := range []string{"registration show", "registration readmit", "registration rm", "node expunge", "token revoke", "key revoke",
		"disk keep", "boot enroll", "machine accept", "operator rm", "image rm", "registration log", "boot explain", "window show"} {
		words := append(strings.Fields(args), "")
		if args == "node expunge" {
			words = append(words, "--reason", "x")
		}
		if code, output := runCommand(t, io.Discard, words...); code != exitUsage || !strings.Contains(output, "is empty") {
			t.Errorf("%s with an empty argument: exit %d, %s", args, code, output)
		}
	}
	// With an unset variable among several, setup would erase the disk that it was to name.
	for _, flags := range []string{"--exclude=A --exclude=", "--exclude= --exclude=A", "--disks=A --disks="} {
		if code, output := runCommand(t, io.Discard, strings.Fields("registration approve-setup S1 "+flags)...); code != exitUsage || !strings.Contains(output, "is empty") {
			t.Errorf("%s: exit %d, %s", flags, code, output)
		}
	}
}

// An overlong value, such as a file's content in place of its name, is rejected without
// being echoed.
func TestOverlongValuesAreRejected(t *testing.T) {
	for _, args := range [][]string{
		{"token", "revoke", strings.Repeat("x", maxArgLen+1)},
		{"registration", "approve-setup", "--dry-run", "SIM00001", "--hostname", strings.Repeat("x", maxArgLen+1)},
		{"registration", "approve-setup", "--dry-run", "SIM00001", "--exclude", "sda," + strings.Repeat("x", maxArgLen+1)},
	} {
		if code, output := runCommand(t, io.Discard, args...); code != exitUsage || !strings.Contains(output, "is longer than 4096 bytes") || strings.Contains(output, "xxx") {
			t.Errorf("%.30q: exit %d, %.200s", args, code, output)
		}
	}
}

// Numeric flags reject invalid and out-of-range values, without exposing parser errors.
func TestNumbersAreBounded(t *testing.T) {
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
			if !errors.As(err, new(*usageError)) || !strings.HasPrefix(err.Error(), "--"+f.Name+": ") || !strings.Contains(err.Error(), want) {
				t.Errorf("%q: %v", value, err)
			}
		}
	})
	for _, c := range []struct {
		args string
		exit int
	}{
		{"window open auto-approve --for 2h --count 0", exitUsage},
		{"window open auto-approve --for 2h --count 1000001", exitUsage},
		{"window open auto-approve --for 2h --count 1000000", exitOK},
		{"audit ls --limit 0", exitUsage},
		{"audit ls --limit -1", exitUsage},
		{"audit ls --limit 1", exitOK},
		{"events --last 1001", exitUsage},
		{"events --after -1", exitUsage},
		{"key create --scope full --expires 0s", exitUsage},
	} {
		if code, output := runCommand(t, io.Discard, strings.Fields(c.args)...); code != c.exit {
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

// A misparsed duration must never become a longer one: 0 seconds means no expiry to the
// API, and an overflow can produce any value.
func TestParseDays(t *testing.T) {
	for in, want := range map[string]time.Duration{
		"1s": time.Second, "12h": 12 * time.Hour, "90d": 90 * 24 * time.Hour, "106751d": 106751 * 24 * time.Hour,
		// invalid
		"": 0, "0": 0, "0d": 0, "-1h": 0, "-1d": 0, "d": 0, "1.5d": 0, "30": 0, "\u00fc": 0,
		"1ns": 0, "999ms": 0,
		"106752d": 0, "1000000d": 0, "99999999999d": 0, "-9223372036854775808d": 0, "99999999999999999999d": 0,
	} {
		got, err := parseDays(in)
		if got != want || (err == nil) != (want != 0) {
			t.Errorf("parseDays(%q) = %v, %v; want %v", in, got, err, want)
		}
	}
}
