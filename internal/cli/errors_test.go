package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"

	"muster.internal/api"
	"muster.internal/client"
)

// runCommand runs one command against the default fake fleet.
func runCommand(t *testing.T, stdout io.Writer, args ...string) (code int, stderr string) {
	t.Helper()
	var e bytes.Buffer
	code = run(t.Context(), env{stdin: strings.NewReader(""), stdout: stdout, stderr: &e, now: func() time.Time { return noon }, dial: newFakeFleet().dial,
		abs: func(p string) string { return p }, getenv: func(k string) string {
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
		if code, output := runCommand(t, fullDiskWriter{}, strings.Fields(args)...); code != exitFailed || !strings.Contains(output, "no space left") {
			t.Errorf("%s: exit %d, %q", args, code, output)
		}
	}
	for _, format := range []string{"table", "json"} {
		code, output := runCommand(t, fullDiskWriter{}, "key", "create", "--scope", "booter", "-o", format)
		if code != exitFailed || !strings.Contains(output, "muster key revoke ") {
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

// A node is found by a unique ID prefix, but not by an ambiguous one.
func TestFindNodeByIDPrefix(t *testing.T) {
	f := newFakeFleet()
	for ref, want := range map[string]string{f.nodes[0].ID[:len(f.nodes[0].ID)-1]: "", f.nodes[0].ID[:3]: "no node or machine matches"} {
		n, err := findNode(t.Context(), f, ref)
		if want == "" && (err != nil || n.ID != f.nodes[0].ID) || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("%s: %v, %v", ref, n.ID, err)
		}
	}
	twin := f.nodes[0]
	twin.ID = twin.ID[:8] + "-0000-7000-8000-000000000000"
	f.nodes = append(f.nodes, twin)
	if _, err := findNode(t.Context(), f, twin.ID[:8]); err == nil || !strings.Contains(err.Error(), "matches 2 nodes") {
		t.Errorf("ambiguous prefix: %v", err)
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
		if first, _, _ := strings.Cut(output, "\n"); code != exitUsage || first != "muster: error: "+want {
			t.Errorf("%s: exit %d, %s", args, code, output)
		}
	}
}

// Remaining time is rounded, so an hour that has just begun shows as 1h.
func TestFormatRemaining(t *testing.T) {
	for d, want := range map[time.Duration]string{
		time.Hour - time.Millisecond:        "1h",
		30*time.Minute - 2*time.Second:      "30m",
		24*time.Hour - time.Second:          "24h",
		90*24*time.Hour - time.Second:       "90d",
		2*time.Hour - 20*time.Minute:        "1h",
		time.Minute - 300*time.Millisecond:  "1m",
		59 * time.Second:                    "59s",
		10*time.Second - 2*time.Millisecond: "10s",
	} {
		if got := formatRemaining(d); got != want {
			t.Errorf("%s: %s, want %s", d, got, want)
		}
	}
}

func TestOnlyServerErrorsHaveHTTPStatus(t *testing.T) {
	for want, err := range map[any]error{nil: applyFailure("web1", "failed"), 404.0: api.Problemf(api.CodeNotFound, "no such node")} {
		var out strings.Builder
		(&app{env: env{stderr: &out}, output: "json"}).printError(err)
		var got map[string]any
		if bad := json.Unmarshal([]byte(out.String()), &got); bad != nil || got["status"] != want {
			t.Errorf("got %s, want status %v", &out, want)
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
		{"registration show nosuch", exitNotFound, "not_found"},
		{"registration approve-setup", exitUsage, "invalid"},
		{"registration approve-setup x --yes", exitUsage, "invalid"},
		{"key create", exitUsage, "invalid"},
		{"node ls --nosuch", exitUsage, "invalid"},
		{"plan --what-if explode 8CX2P53", exitUsage, "invalid"},
		{"boot show zz", exitNotFound, "not_found"},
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
		a := &app{env: env{stderr: &b}, output: "json"}
		a.printError(err)
		var got struct{ Code string }
		if bad := json.Unmarshal(b.Bytes(), &got); bad != nil || got.Code != code {
			t.Errorf("%v: %v %s", err, bad, b.String())
		}
	}
}

// Errors may quote untrusted text from a machine.
func TestErrorsAreSanitized(t *testing.T) {
	var b bytes.Buffer
	a := &app{env: env{stderr: &b}}
	p := api.Problemf(api.CodeConflict, "setup failed: \x1b]0;owned\a\x1b[2J\u009b1m \u202eno sa ti sdaer ti\u2028\u2066\u200b")
	p.Errors, p.Allowed = []api.FieldError{{Field: "\x1b[1m", Message: "\r"}}, []string{"\x1b[0m"}
	a.printError(p)
	if got := strings.ReplaceAll(b.String(), "\n", ""); slices.ContainsFunc([]rune(got), func(r rune) bool { return r != ' ' && !unicode.IsGraphic(r) }) {
		t.Errorf("%q", got)
	}
}
