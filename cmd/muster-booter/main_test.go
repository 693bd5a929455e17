package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"muster.internal/internal/testbed"
)

// If this variable is set, the test binary runs main with its value as the arguments.
const asCommand = "MUSTER_BOOTER_TEST_ARGS"

func TestMain(m *testing.M) {
	if args := os.Getenv(asCommand); args != "" {
		os.Args = append([]string{"muster-booter"}, strings.Split(args, "\n")...)
		main()
		return
	}
	os.Exit(m.Run())
}

// testFlags returns the flags for a loopback booter with an unreachable control plane.
func testFlags(t *testing.T, more ...string) []string {
	t.Helper()
	dir, err := os.MkdirTemp("", "muster-booter")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	if err := os.Chmod(dir, 0o711); err != nil { // another user must be able to traverse it
		t.Fatal(err)
	}
	for _, f := range []string{"key", "enroll"} {
		if err := os.WriteFile(filepath.Join(dir, f), []byte("\ufeffmus_aaaaaaaaaaaa_planted-secret"+strings.Repeat("a", 29)+" \r\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return append([]string{"--control=https://127.0.0.1:1", "--ca=" + strings.Repeat("ab", 32), "--key-file=" + dir + "/key",
		"--enroll-key-file=" + dir + "/enroll", "--address=127.0.0.1", "--dhcp-port=0", "--tftp-port=0", "--http-port=0",
		"--bus-port=0", "--dir=" + dir + "/state", "--ipxe=" + dir, "--name=b1"}, more...)
}

func startBooter(t *testing.T, args []string) (*exec.Cmd, *bufio.Reader) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testbed.Patience)
	t.Cleanup(cancel)
	c := exec.CommandContext(ctx, os.Args[0])
	c.Env = append(os.Environ(), asCommand+"="+strings.Join(args, "\n"))
	out, err := c.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Start(); err != nil {
		t.Fatal(err)
	}
	return c, bufio.NewReader(out)
}

// awaitServing reads the log up to the "serving" line.
func awaitServing(t *testing.T, r *bufio.Reader) (line, all string) {
	t.Helper()
	for {
		line, err := r.ReadString('\n')
		all += line
		if err != nil {
			t.Fatalf("ended without serving: %s", all)
		}
		if strings.Contains(line, "msg=serving") {
			return line, all
		}
	}
}

func TestServeAndShutdown(t *testing.T) {
	args := testFlags(t)
	c, log := startBooter(t, args)
	line, output := awaitServing(t, log)
	port := regexp.MustCompile(`http=(\d+)`).FindStringSubmatch(line)
	if port == nil {
		t.Fatal(line)
	}
	r, err := http.Get("http://127.0.0.1:" + port[1] + "/healthz")
	if err != nil || r.StatusCode != 200 {
		t.Fatal(r, err)
	}
	r.Body.Close()
	if !strings.Contains(line, "metrics=off") {
		t.Errorf("metrics are served without --metrics-listen:\n%s", output)
	}
	cmdline, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", c.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	c.Process.Signal(syscall.SIGTERM)
	rest, _ := io.ReadAll(log)
	if err := c.Wait(); err != nil {
		t.Errorf("%v: %s", err, rest)
	}
	password, err := os.ReadFile(strings.TrimPrefix(args[9], "--dir=") + "/bus-password")
	if err != nil || len(password) != 24 {
		t.Fatalf("%q, %v", password, err)
	}
	for _, secret := range []string{"planted-secret", string(password)} {
		if bytes.Contains(cmdline, []byte(secret)) || strings.Contains(output+string(rest), secret) {
			t.Errorf("secret %s was leaked", secret)
		}
	}
}

func TestMetricsListen(t *testing.T) {
	c, log := startBooter(t, testFlags(t, "--metrics-listen=127.0.0.1:0"))
	defer c.Wait()
	defer c.Process.Signal(syscall.SIGTERM)
	line, _ := awaitServing(t, log)
	address := regexp.MustCompile(`metrics=(127\S+)`).FindStringSubmatch(line)
	if address == nil {
		t.Fatal(line)
	}
	r, err := http.Get("http://" + address[1] + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()
	if body, err := io.ReadAll(r.Body); err != nil || !bytes.Contains(body, []byte("\nmuster_booter_build_info{")) {
		t.Errorf("%v\n%s", err, body)
	}
}

// TestDropsPrivileges checks the process's IDs and capabilities in /proc.
func TestDropsPrivileges(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can become another user")
	}
	nobody, err := user.Lookup("nobody")
	if err != nil {
		t.Skip("user nobody does not exist")
	}
	args := testFlags(t, "--user=nobody")
	if err := os.Mkdir(strings.TrimPrefix(args[9], "--dir="), 0o700); err != nil { // initially owned by root
		t.Fatal(err)
	}
	c, log := startBooter(t, args)
	awaitServing(t, log)
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", c.Process.Pid))
	if err != nil || len(threads) == 0 {
		t.Fatal(err)
	}
	for _, f := range threads {
		status, err := os.ReadFile(f)
		if err != nil {
			continue // a thread that has ended
		}
		for _, want := range []string{`Uid:(\s+` + nobody.Uid + `){4}\n`, `Gid:(\s+` + nobody.Gid + `){4}\n`, `CapEff:\s+0+\n`, `CapPrm:\s+0+\n`} {
			if !regexp.MustCompile(want).Match(status) {
				t.Errorf("%s: no %s in\n%s", f, want, status)
			}
		}
	}
	st, err := os.Stat(strings.TrimPrefix(args[9], "--dir=") + "/bus-password")
	if err != nil || fmt.Sprint(st.Sys().(*syscall.Stat_t).Uid) != nobody.Uid || st.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", st, err)
	}
	c.Process.Signal(syscall.SIGTERM)
	rest, _ := io.ReadAll(log)
	if err := c.Wait(); err != nil {
		t.Errorf("%v: %s", err, rest)
	}
}

func TestSecondBooterNeedsOwnDirectory(t *testing.T) {
	args := testFlags(t)
	first, log := startBooter(t, args)
	defer first.Wait()
	defer first.Process.Kill()
	awaitServing(t, log)
	second, log := startBooter(t, args)
	output, _ := io.ReadAll(log)
	if err := second.Wait(); second.ProcessState.ExitCode() != exitFailure || !bytes.Contains(output, []byte("another booter uses")) {
		t.Errorf("%v: %s", err, output)
	}
}

func TestInvalidFlags(t *testing.T) {
	for name, f := range map[string]func([]string) []string{
		"no control plane":    func(a []string) []string { return a[1:] },
		"malformed key":       func(a []string) []string { return append(a, "--key-file=main.go") },
		"no such key file":    func(a []string) []string { return append(a, "--key-file=/nonexistent") },
		"no bus password":     func(a []string) []string { return append(a, "--bus-password-file=/dev/null") },
		"a tiny TFTP block":   func(a []string) []string { return append(a, "--tftp-max-blksize=8") },
		"no such CA":          func(a []string) []string { return append(a, "--ca=/nonexistent.pem") },
		"a bad fingerprint":   func(a []string) []string { return append(a, "--ca=abc") },
		"root":                func(a []string) []string { return append(a, "--user=root") },
		"no such user":        func(a []string) []string { return append(a, "--user=no-such-user") },
		"a bad address":       func(a []string) []string { return append(a, "--address=ten") },
		"a metrics port only": func(a []string) []string { return append(a, "--metrics-listen=9480") },
		"an argument":         func(a []string) []string { return append(a, "serve") },
		"plain HTTP control":  func(a []string) []string { return append(a, "--control=http://127.0.0.1:1") },
	} {
		t.Run(name, func(t *testing.T) {
			c, log := startBooter(t, f(testFlags(t)))
			output, _ := io.ReadAll(log)
			if err := c.Wait(); c.ProcessState.ExitCode() != exitUsage || !strings.Contains(string(output), "muster-booter: ") || strings.Contains(string(output), "planted-secret") {
				t.Errorf("%v: %s", err, output)
			}
		})
	}
}
