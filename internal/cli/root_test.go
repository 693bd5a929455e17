package cli_test

import (
	"bytes"
	"context"
	"encoding/json"
	"reflect"
	"strings"
	"testing"
	"time"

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
func checkUsageError(t *testing.T, args []string, want ...string) {
	t.Helper()
	for _, format := range []string{"table", "json"} {
		var out bytes.Buffer
		code, output := runCommand(t, &out, append(append([]string{}, args...), "-o", format)...)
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
	clitest.ForEachCommand(func(path []string, c *cobra.Command) {
		with := func(more ...string) []string { return append(append([]string{}, path...), more...) }
		var out bytes.Buffer
		if code, output := runCommand(t, &out, with("--help")...); code != 0 || output != "" || !strings.Contains(out.String(), "Usage:") || !c.HasSubCommands() && c.Name() != "help" && !strings.Contains(out.String(), "Examples:") {
			t.Errorf("%q --help: exit %d, %s%.200s", path, code, output, out.String())
		}
		if c.Name() == "help" {
			return
		}
		checkUsageError(t, with("--no-such-flag"), "no-such-flag")
		if c.HasSubCommands() {
			for _, verb := range cmdutil.SubcommandNames(c) {
				if !strings.Contains(out.String(), verb) {
					t.Errorf("%q --help does not list %s", path, verb)
				}
			}
			checkUsageError(t, with("no-such-verb"), "no-such-verb")
			checkUsageError(t, with("no-such-verb", "--help"), "no-such-verb")
			checkUsageError(t, append([]string{"help"}, with("no-such-verb")...), "no-such-verb")
			if len(path) > 0 {
				checkUsageError(t, path, cmdutil.SubcommandNames(c)...)
				checkUsageError(t, with("no-such-verb"), cmdutil.SubcommandNames(c)...)
			}
			return
		}
		for n := range requiredArgs(c) {
			checkUsageError(t, with(strings.Fields(strings.Repeat("x1y2 ", n))...))
		}
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if bad := badValue(f); bad != "" {
				checkUsageError(t, with("--"+f.Name+"="+bad), "--"+f.Name)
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

// fleetWithDisks is a fakeFleet with the given disks.
type fleetWithDisks struct {
	*fakeFleet
	all []api.NodeDisk
}

func (h fleetWithDisks) Disks(_ context.Context, f api.DiskFilter) (api.Page[api.NodeDisk], error) {
	return filterDisks(h.all, f), nil
}

// Lists hide decommissioned nodes and disks unless --all is given, and report how many
// are hidden. Disks are sorted by path.
func TestListsHideDecommissioned(t *testing.T) {
	f := newFakeFleet()
	gone := f.nodes[0]
	gone.ID, gone.Hostname, gone.State = "019add0c-7b00-7000-8000-00000000dead", "old1", api.NodeDecommissioned
	f.nodes = append(f.nodes, gone)
	ds, err := api.All(t.Context(), f.Disks, api.DiskFilter{})
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range []string{"/dev/sdz", "/dev/sdb"} {
		k := ds[0]
		k.ID, k.Disk.Path, k.Disk.Serial = "019add0c-7b00-7000-8000-00000000d"+d[len(d)-1:]+"00", d, "at"+d
		ds = append(ds, k)
	}
	ds[0].State = api.DiskDecommissioned
	list := func(args string) (out, output string) {
		var o, e bytes.Buffer
		code := cli.Run(t.Context(), cmdutil.Env{Stdin: strings.NewReader(""), Stdout: &o, Stderr: &e, Now: func() time.Time { return noon }, Dial: func(cmdutil.Connection) (cmdutil.Fleet, error) { return fleetWithDisks{f, ds}, nil },
			Getenv: func(k string) string { return map[string]string{"MUSTER_URL": testURL, "MUSTER_KEY": goodKey}[k] }}, strings.Fields(args))
		if code != 0 {
			t.Fatalf("%s: exit %d, %s", args, code, e.String())
		}
		return o.String(), e.String()
	}
	for _, c := range []struct{ args, gone, output string }{
		{"node ls", "old1", "1 node not shown; use --all"},
		{"disk ls", "PHYG0123", "1 disk not shown; use --all"},
	} {
		if out, output := list(c.args); strings.Contains(out, c.gone) || !strings.Contains(output, c.output) {
			t.Errorf("%s: %s%s", c.args, out, output)
		}
		if out, output := list(c.args + " --all"); !strings.Contains(out, c.gone) || output != "" {
			t.Errorf("%s --all: %s%s", c.args, out, output)
		}
	}
	if out, _ := list("disk ls"); strings.Index(out, "/dev/sdb") > strings.Index(out, "/dev/sdz") {
		t.Errorf("disks are not sorted by path:\n%s", out)
	}
}
