package cli_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

// runCommand runs a command that writes its results to stdout.
func runCommand(f *clitest.Fleet, stdout io.Writer, args ...string) (code int, stderr string) {
	var errs bytes.Buffer
	e := f.NewEnv("")
	e.Stdout, e.Stderr = stdout, &errs
	code = cli.Run(f.T.Context(), e, args)
	return code, errs.String()
}

type fullDiskWriter struct{}

func (fullDiskWriter) Write([]byte) (int, error) { return 0, errors.New("no space left on device") }

// A failed write to stdout is an error in every format, so that a script that saves a
// key to a full disk notices.
func TestOutputWriteFailure(t *testing.T) {
	t.Parallel()
	f := startRack(t, nil).Fleet
	for _, args := range []string{"machine ls", "machine ls -o json", "auth key ls -o json", "audit ls", "version", "boot policy show", "disk ls", "boot booter ls"} {
		if code, output := runCommand(f, fullDiskWriter{}, strings.Fields(args)...); code != cmdutil.ExitFailed || !strings.Contains(output, "no space left") {
			t.Errorf("%s: exit %d, %q", args, code, output)
		}
	}
	for _, format := range []string{"table", "json"} {
		code, output := runCommand(f, fullDiskWriter{}, "auth", "key", "create", "--scope", "metrics", "-o", format)
		if code != cmdutil.ExitFailed || !strings.Contains(output, "muster auth key revoke ") {
			t.Errorf("key create with lost output (%s): exit %d, %q", format, code, output)
		}
	}
}

// A versionlessFleet is a control plane that does not tell its version.
type versionlessFleet struct{ cmdutil.Fleet }

func (versionlessFleet) Version(context.Context) (api.Version, error) {
	return api.Version{}, api.Problemf(api.CodeUnavailable, "try again later")
}

// If the server does not answer, "muster version" prints only the client's version.
func TestVersionWithoutServer(t *testing.T) {
	t.Parallel()
	var stdout bytes.Buffer
	e := cmdutil.Env{
		Stdout: &stdout,
		Stderr: io.Discard,
		Getenv: func(string) string { return "" },
		Dial:   func(cmdutil.Connection) (cmdutil.Fleet, error) { return versionlessFleet{}, nil },
	}
	code := cli.Run(t.Context(), e, []string{"version", "--url", "https://muster.example:8443"})
	output := stdout.String()
	if code != cmdutil.ExitUnreachable || !strings.HasPrefix(output, "muster ") || strings.Contains(output, "musterd") {
		t.Errorf("exit %d, %q", code, output)
	}
}

// A policy file with two YAML documents is rejected, not truncated to the first.
func TestPolicyRejectsMultipleDocuments(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	f.Expect(cmdutil.ExitFailed, "", "boot policy set --file "+f.WriteFile("policy.yaml", "rows: []\n---\nrows: []\n"), "more than one document")
}

// An unknown command yields a one-line error with suggestions, at every level.
func TestUnknownCommandSuggestions(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	for args, want := range map[string]string{
		"statu --last 3":        `unknown command "statu" for "muster": did you mean status?`,
		"server ls":             `unknown command "server" for "muster": did you mean machine?`,
		"machine drian web1 -x": `unknown command "drian" for "muster machine": did you mean drain?`,
		"machine list":          `unknown command "list" for "muster machine": did you mean ls?`,
		"window ls":             `unknown command "window" for "muster": did you mean maintenance or auth window?`,
		"schedule":              `unknown command "schedule" for "muster": did you mean maintenance?`,
		"patch":                 `unknown command "patch" for "muster": did you mean maintenance or machine patch?`,
		"rollout window":        `unknown command "window" for "muster rollout": did you mean muster maintenance?`,
		"machine upgrade":       `unknown command "upgrade" for "muster machine": did you mean patch or reboot or muster maintenance?`,
		"nothing-like-it here":  `unknown command "nothing-like-it" for "muster"`,
	} {
		code, output := runCommand(f, io.Discard, strings.Fields(args)...)
		if first, _, _ := strings.Cut(output, "\n"); code != cmdutil.ExitUsage || first != "muster: error: "+want {
			t.Errorf("%s: exit %d, %s", args, code, output)
		}
	}
}

// With --output json, every error is one JSON object.
func TestErrorsAsJSON(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	for _, c := range []struct {
		args string
		exit int
		code string
	}{
		{"machine show nosuch", cmdutil.ExitNotFound, "not_found"},
		{"machine approve", cmdutil.ExitUsage, "invalid"},
		{"machine approve x --yes", cmdutil.ExitUsage, "invalid"},
		{"auth key create", cmdutil.ExitUsage, "invalid"},
		{"machine ls --nosuch", cmdutil.ExitUsage, "invalid"},
		{"rollout plan -o explode", cmdutil.ExitUsage, "invalid"},
		{"boot show zz", cmdutil.ExitNotFound, "not_found"},
	} {
		exit, output := runCommand(f, io.Discard, append(strings.Fields(c.args), "--output", "json")...)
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
