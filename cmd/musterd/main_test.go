package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/statedir"
)

// runCommand runs a command line and returns its exit code and output.
func runCommand(t *testing.T, args ...string) (code int, stdout, stderr string) {
	t.Helper()
	var out, err strings.Builder
	code = run(t.Context(), args, &out, &err)
	return code, out.String(), err.String()
}

func TestCommandLine(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "state")
	for _, c := range []struct {
		args   []string
		code   int
		stdout string
		stderr string
	}{
		{[]string{"version"}, 0, fmt.Sprintf(`^musterd \S+ \(capability %d\)\n$`, api.Capability), `^$`},
		{[]string{"--help"}, 0, `reset-password`, `^$`},
		{[]string{"ca", "--dir", dir}, exitFailure, `^$`, `^musterd: no CA in .*state: musterd creates it on first start\n$`},
		{[]string{"key", "create", "--dir", dir}, exitUsage, `^$`, `scope`},
		{[]string{"key", "create", "--scope", "agent", "--dir", dir}, exitFailure, `^$`, `approving a machine`},
		{[]string{"key", "create", "--scope", "metrics", "--comment", "rack 1", "--dir", dir}, 0, `^mus_[a-z0-9]{12}_[A-Za-z0-9_-]{43}\n$`, `^$`},
		{[]string{"reset-password", "nobody", "--dir", dir}, exitFailure, `^$`, `no operator nobody`},
		{[]string{"reset-password"}, exitUsage, `^$`, `arg`},
		{[]string{"--store", "postgres://127.0.0.1:1/none?connect_timeout=1", "--dir", dir, "--listen", "127.0.0.1:0"}, exitFailure, `^$`, `open the store`},
		{[]string{"--listen", "nonsense", "--dir", dir}, exitFailure, `^$`, `HOST:PORT`},
		{[]string{"--advertise", "http://x", "--dir", dir}, exitFailure, `^$`, `https://HOST:PORT`},
		{[]string{"--webhook-allow", "localhost", "--dir", dir}, exitUsage, `^$`, `CIDR notation`},
		{[]string{"serve"}, exitUsage, `^$`, `unknown command`},
		{[]string{"--frobnicate"}, exitUsage, `^$`, `frobnicate`},
	} {
		code, stdout, stderr := runCommand(t, c.args...)
		if code != c.code || !regexp.MustCompile(c.stdout).MatchString(stdout) || !regexp.MustCompile(c.stderr).MatchString(stderr) {
			t.Errorf("%q: exit %d\nstdout %q\nstderr %q", c.args, code, stdout, stderr)
		}
	}
}

// The directory of an installation whose database is elsewhere, as with PostgreSQL.
func TestForgottenStoreCreatesNoDatabase(t *testing.T) {
	t.Parallel()
	dir := newStateDir(t)
	files, err := filepath.Glob(filepath.Join(dir, "muster.db*"))
	check(t, err)
	for _, file := range files {
		check(t, os.RemoveAll(file))
	}
	recipient, _ := newBackupKey(t)
	for _, command := range []string{
		"key create --scope full", "reset-password admin", "rotate-master-key", "adopt-master-key",
		"backup --recipient " + recipient + " " + filepath.Join(t.TempDir(), "archive"), "--listen 127.0.0.1:0",
	} {
		wantRun(t, exitFailure, "--store", append(strings.Fields(command), "--dir", dir)...)
		wantAbsent(t, filepath.Join(dir, "muster.db"))
	}
	mistyped := filepath.Join(t.TempDir(), "state")
	for _, command := range []string{"reset-password admin", "adopt-master-key"} {
		wantRun(t, exitFailure, "there is no muster database", append(strings.Fields(command), "--dir", mistyped)...)
		wantAbsent(t, mistyped)
	}
}

// TestServe starts and stops musterd as a service manager would.
func TestServe(t *testing.T) {
	dir := t.TempDir()
	ctx, stop := context.WithCancel(t.Context())
	r, w := io.Pipe()
	done := make(chan int, 1)
	go func() {
		done <- run(ctx, []string{"--dir", dir, "--listen", "127.0.0.1:0", "--name", "muster.example", "--ip", "192.0.2.7"}, io.Discard, w)
		w.Close()
	}()
	output := new(strings.Builder)
	url := regexp.MustCompile(`msg=serving .*url=(\S+)`)
	buf := make([]byte, 4096)
	for url.FindStringSubmatch(output.String()) == nil {
		n, err := r.Read(buf)
		output.Write(buf[:n])
		if err != nil {
			t.Fatalf("%v after %q", err, output)
		}
	}
	go func() { _, _ = io.Copy(io.Discard, r) }()
	// A service's output ends up in logs, so it must not contain the password.
	first, err := statedir.ReadFirstLogin(dir)
	if err != nil || first.Password == "" || strings.Contains(output.String(), first.Password) {
		t.Errorf("error %v, or the output contains the password: %s", err, output)
	}
	if i, err := os.Stat(statedir.FirstLoginFile(dir)); err != nil || i.Mode() != 0o600 {
		t.Errorf("first-login has mode %v (error %v), want 0600", i.Mode(), err)
	}
	code, pem, _ := runCommand(t, "ca", "--dir", dir)
	fingerprint := regexp.MustCompile(`sha256:([0-9a-f]{64})`).FindStringSubmatch(pem)
	if code != 0 || fingerprint == nil {
		t.Fatalf("%d %q", code, pem)
	}
	addr := strings.Replace(url.FindStringSubmatch(output.String())[1], "muster.example", "127.0.0.1", 1)
	c, err := client.New(addr, "", client.Trust{Fingerprint: fingerprint[0]})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	v, err := c.Version(t.Context())
	if err != nil || v.Version != api.Build || !strings.Contains(v.URL, "muster.example") || !strings.Contains(pem, v.CA) {
		t.Errorf("%+v %v", v, err)
	}
	stop()
	if code := <-done; code != 0 {
		t.Errorf("exit code after stop = %d, want 0", code)
	}
}
