package cli

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"
)

// outputBuffer collects a running command's output and signals each write.
type outputBuffer struct {
	mu      sync.Mutex
	b       bytes.Buffer
	written chan struct{}
}

func (l *outputBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	select {
	case l.written <- struct{}{}:
	default:
	}
	return l.b.Write(p)
}

func (l *outputBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// waitFor waits until the output matches pattern.
func (l *outputBuffer) waitFor(t *testing.T, pattern string) {
	t.Helper()
	re := regexp.MustCompile(pattern)
	limit := time.NewTimer(5 * time.Minute)
	defer limit.Stop()
	for !re.MatchString(l.String()) {
		select {
		case <-l.written:
		case <-limit.C:
			t.Fatalf("timed out waiting for %q:\n%s", pattern, l.String())
		}
	}
}

// TestDevEndToEnd starts "muster dev", loads the environment file that it writes, and
// uses other commands to take a machine from its first announcement to a node.
func TestDevEndToEnd(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	out := &outputBuffer{written: make(chan struct{}, 1)}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan int, 1)
	noFile := func(p string) string { return p }
	dev := env{stdout: out, stderr: out, getenv: func(string) string { return "" }, now: time.Now, dial: dial, abs: noFile}
	go func() {
		ended <- run(ctx, dev, []string{"dev", "--machines", "2", "--dir", dir, "--api", "127.0.0.1:0", "--speed", "20"})
	}()
	out.waitFor(t, `in another shell: \. \S+/dev\.env`)

	vars := readEnvFile(t, filepath.Join(dir, "dev.env"))
	muster := func(want int, stdin string, args ...string) string {
		t.Helper()
		var stdout, stderr bytes.Buffer
		in := strings.NewReader(stdin)
		code := run(ctx, env{stdin: in, stdout: &stdout, stderr: &stderr, getenv: func(k string) string { return vars[k] },
			now: time.Now, dial: dial, abs: noFile, configDir: filepath.Join(dir, "config"),
			readSecret: func(string) (string, error) { return readLine(in) }}, args)
		if code != want {
			t.Fatalf("muster %s: exit code %d, want %d\n%s%s", strings.Join(args, " "), code, want, stdout.String(), stderr.String())
		}
		return stdout.String() + stderr.String()
	}
	out.waitFor(t, `m01 .*reported 2 disks, waiting for approval`)
	out.waitFor(t, `m01 .*setup can be approved`)
	if s := muster(0, "", "registration", "ls", "--state", "awaiting_setup"); !strings.Contains(s, "SIM00001") {
		t.Errorf("registration ls:\n%s", s)
	}
	muster(1, "SIM00009\n", "registration", "approve-setup", "SIM00001")
	muster(0, "SIM00001\n", "registration", "approve-setup", "SIM00001", "--hostname", "web1", "--wait")
	out.waitFor(t, `m01 .*a node of the fleet`)
	for _, c := range []struct{ args, want string }{
		{"registration show web1", "approved"},
		{"boot show web1", "enrolled"},
		{"boot ls", "enrolled"},
		{"node ls", "web1"},
		{"policy show", "simulated-1"},
		{"image show simulated-1", "initrd"},
		{"key ls", "ur_enroll"},
		{"operator ls", "admin"},
		{"booter ls", "dev"},
		{"audit ls", "approve_setup"},
		{"audit verify", "audit chain verified"},
		{"version", "musterd"},
	} {
		if s := muster(0, "", strings.Fields(c.args)...); !strings.Contains(s, c.want) {
			t.Errorf("muster %s:\n%s", c.args, s)
		}
	}
	checkAuditExport(t, dir, muster, func(ctx context.Context, out *outputBuffer) {
		run(ctx, env{stdout: out, stderr: out, getenv: func(k string) string { return vars[k] }, now: time.Now, dial: dial, abs: noFile}, []string{"audit", "ls", "--follow"})
	})
	// The password and the CA fingerprint are enough to log in.
	password, err := os.ReadFile(filepath.Join(dir, "admin.password"))
	if err != nil {
		t.Fatal(err)
	}
	print, err := caFingerprint(filepath.Join(dir, "ca.pem"))
	if err != nil {
		t.Fatal(err)
	}
	url := vars["MUSTER_URL"]
	vars = map[string]string{}
	muster(3, string(password), "login", "--url", url, "--fingerprint", strings.Repeat("0", 64))
	muster(0, string(password), "login", "--url", url, "--fingerprint", print)
	muster(0, "", "registration", "show", "web1")
	unknownKey := filepath.Join(dir, "unknown.key")
	if err := os.WriteFile(unknownKey, []byte("mus_000000000000_"+strings.Repeat("0", 43)+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	muster(5, "", "registration", "show", "web1", "--key-file", unknownKey)

	stop()
	if code := <-ended; code != 0 {
		t.Errorf("muster dev exited with %d:\n%s", code, out.String())
	}
	if !strings.Contains(out.String(), "to resume") {
		t.Errorf("missing resume hint:\n%s", out.String())
	}
}

// readEnvFile parses the export statements of a shell environment file.
func readEnvFile(t *testing.T, file string) map[string]string {
	t.Helper()
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	vars := map[string]string{}
	for _, m := range regexp.MustCompile(`(?m)^export (\w+)='([^']*)'$`).FindAllStringSubmatch(string(b), -1) {
		vars[m[1]] = m[2]
	}
	if st, err := os.Stat(file); err != nil || st.Mode().Perm() != 0o600 || len(vars) != 3 {
		t.Fatalf("%s: %v, %v, %d variables", file, err, st.Mode(), len(vars))
	}
	return vars
}

// caFingerprint returns the fingerprint that musterd prints at its first start.
func caFingerprint(file string) (string, error) {
	b, err := os.ReadFile(file)
	if err != nil {
		return "", err
	}
	block, _ := pem.Decode(b)
	if block == nil {
		return "", fmt.Errorf("%s contains no certificate", file)
	}
	sum := sha256.Sum256(block.Bytes)
	return hex.EncodeToString(sum[:]), nil
}
