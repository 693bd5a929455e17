package cli_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/cmdutil"
)

// runCommand runs one command against the default fake fleet.
func runCommand(t *testing.T, stdout io.Writer, args ...string) (code int, stderr string) {
	t.Helper()
	var e bytes.Buffer
	code = cli.Run(t.Context(), cmdutil.Env{Stdin: strings.NewReader(""), Stdout: stdout, Stderr: &e, Now: func() time.Time { return noon }, Dial: newFakeFleet().dial,
		Abs: func(p string) string { return p }, Getenv: func(k string) string {
			return map[string]string{"MUSTER_URL": testURL, "MUSTER_KEY": goodKey}[k]
		}}, args)
	return code, e.String()
}

type fullDiskWriter struct{}

func (fullDiskWriter) Write([]byte) (int, error) { return 0, errors.New("no space left on device") }

// A failed write to stdout is an error in every format, so that a script that saves a
// key to a full disk notices.
func TestOutputWriteFailure(t *testing.T) {
	for _, args := range []string{"registration ls", "registration ls -o json", "key ls -o json", "audit ls", "version", "policy show", "node ls", "booter ls"} {
		if code, output := runCommand(t, fullDiskWriter{}, strings.Fields(args)...); code != cmdutil.ExitFailed || !strings.Contains(output, "no space left") {
			t.Errorf("%s: exit %d, %q", args, code, output)
		}
	}
	for _, format := range []string{"table", "json"} {
		code, output := runCommand(t, fullDiskWriter{}, "key", "create", "--scope", "booter", "-o", format)
		if code != cmdutil.ExitFailed || !strings.Contains(output, "muster key revoke ") {
			t.Errorf("key create with lost output (%s): exit %d, %q", format, code, output)
		}
	}
}

// A policy file with two YAML documents is rejected, not truncated to the first.
func TestPolicyRejectsMultipleDocuments(t *testing.T) {
	file := filepath.Join(t.TempDir(), "policy.yaml")
	if err := os.WriteFile(file, []byte("rows: []\n---\nrows: []\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if code, output := runCommand(t, io.Discard, "policy", "set", "--file", file); code == 0 || !strings.Contains(output, "more than one document") {
		t.Errorf("exit %d, %q", code, output)
	}
}

// An unknown command yields a one-line error with suggestions, at every level.
func TestUnknownCommandSuggestions(t *testing.T) {
	for args, want := range map[string]string{
		"event --last 3":       `unknown command "event" for "muster": did you mean events?`,
		"regisration ls":       `unknown command "regisration" for "muster": did you mean registration?`,
		"node quiese web1 -x":  `unknown command "quiese" for "muster node": did you mean quiesce?`,
		"registration list":    `unknown command "list" for "muster registration": did you mean ls?`,
		"nothing-like-it here": `unknown command "nothing-like-it" for "muster"`,
	} {
		code, output := runCommand(t, io.Discard, strings.Fields(args)...)
		if first, _, _ := strings.Cut(output, "\n"); code != cmdutil.ExitUsage || first != "muster: error: "+want {
			t.Errorf("%s: exit %d, %s", args, code, output)
		}
	}
}

// With --output json, every error is one JSON object.
func TestErrorsAsJSON(t *testing.T) {
	for _, c := range []struct {
		args string
		exit int
		code string
	}{
		{"registration show nosuch", cmdutil.ExitNotFound, "not_found"},
		{"registration approve-setup", cmdutil.ExitUsage, "invalid"},
		{"registration approve-setup x --yes", cmdutil.ExitUsage, "invalid"},
		{"key create", cmdutil.ExitUsage, "invalid"},
		{"node ls --nosuch", cmdutil.ExitUsage, "invalid"},
		{"plan --what-if explode 8CX2P53", cmdutil.ExitUsage, "invalid"},
		{"boot show zz", cmdutil.ExitNotFound, "not_found"},
	} {
		exit, output := runCommand(t, io.Discard, append(strings.Fields(c.args), "--output", "json")...)
		var got struct{ Code, Detail, Hint string }
		if err := json.Unmarshal([]byte(output), &got); err != nil || exit != c.exit || got.Code != c.code || got.Detail == "" {
			t.Errorf("%s: exit %d, %v, %s", c.args, exit, err, output)
		}
	}
	for err, code := range map[error]string{
		&client.Unreachable{URL: "https://x", Err: os.ErrDeadlineExceeded}: "unavailable",
		context.DeadlineExceeded:                                     "failed",
		api.Problemf(api.CodeConflict, "the machine is not waiting"): "conflict",
	} {
		var b bytes.Buffer
		a := &cmdutil.App{Env: cmdutil.Env{Stderr: &b}, Output: "json"}
		a.PrintError(err)
		var got struct{ Code string }
		if bad := json.Unmarshal(b.Bytes(), &got); bad != nil || got.Code != code {
			t.Errorf("%v: %v %s", err, bad, b.String())
		}
	}
}
