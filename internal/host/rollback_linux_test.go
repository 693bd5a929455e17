package host

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/atomicfile"
)

// A failing version is replaced by the proven one, however often it is reinstalled and
// wherever power is lost.
func TestRollback(t *testing.T) {
	b := newTestHost(t)
	b.state = t.TempDir()
	program := filepath.Join(b.dir, "muster-host")
	write := func(path, text string) {
		t.Helper()
		if err := os.WriteFile(path, []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	check := func(result string) string {
		t.Helper()
		t.Setenv("SERVICE_RESULT", result)
		code, out := b.run("", "rollback", "--program", program)
		if code != 0 {
			t.Fatalf("status %d: %s", code, out)
		}
		text, err := os.ReadFile(program)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	there := func(file string) bool { _, err := os.Lstat(filepath.Join(b.state, file)); return err == nil }
	write(program, "one")
	if is := check(""); is != "one" || there(candidateFile) { // nothing is proven yet
		t.Errorf("%q is installed", is)
	}
	write(filepath.Join(b.state, provenFile), "one")
	check("")
	write(program, "two")
	if is := check(""); is != "two" || !there(candidateFile) {
		t.Errorf("%q is installed, candidate recorded: %v", is, there(candidateFile))
	}
	check("success") // a clean stop
	for i, want := range []string{"two", "two", "one"} {
		if is := check("signal"); is != want {
			t.Errorf("after failure %d %q is installed", i+1, is)
		}
	}
	if info, err := os.Stat(program); err != nil || info.Mode().Perm() != 0o755 || there(candidateFile) || !there(rolledBackFile) {
		t.Errorf("%v %v", info, err)
	}
	kept, _ := os.ReadFile(filepath.Join(b.state, rolledBackFile))
	// The package manager reinstalls it, or power was lost before it was replaced.
	for range 2 {
		write(program, "two")
		if is := check(""); is != "one" {
			t.Errorf("%q is installed again", is)
		}
	}
	if now, _ := os.ReadFile(filepath.Join(b.state, rolledBackFile)); string(now) != string(kept) || !strings.Contains(string(now), "failed 3 times") {
		t.Errorf("the rollback record is %s, was %s", now, kept)
	}
	// A torn record is ignored, and another version is tried.
	write(filepath.Join(b.state, rolledBackFile), `{"digest":`)
	write(program, "three")
	if is := check(""); is != "three" {
		t.Errorf("%q is installed", is)
	}
}

func TestVersionShowsRollback(t *testing.T) {
	b := newTestHost(t)
	b.state = t.TempDir()
	for restored, want := range map[string]bool{ownDigest(): true, "another version": false} {
		if err := storeFile(filepath.Join(b.state, rolledBackFile), agent.RolledBack{Digest: "two", Reason: "it crashed", Restored: restored}); err != nil {
			t.Fatal(err)
		}
		for _, output := range []string{"text", "json"} {
			if code, out := b.run("", "version", "--output", output); code != 0 || strings.Contains(out, "it crashed") != want {
				t.Errorf("restored %s: status %d: %s", restored, code, out)
			}
		}
	}
}

// A version that does not connect in time is rolled back only if the previous one can
// connect.
func TestRollbackRequiresReachableControlPlane(t *testing.T) {
	p, b := newRealPlane(t, nil), newTestHost(t)
	p.enrollNode(b)
	program := filepath.Join(b.dir, "muster-host")
	r := b.start(nil)
	r.waitUntil(t, "it has a certificate", func() bool {
		id, err := credential.LoadIdentity(identityFile(b.state))
		return err == nil && id.Certificate != nil
	})
	r.stop()
	for path, text := range map[string]string{program: "two", filepath.Join(b.state, provenFile): "one"} {
		if err := os.WriteFile(path, []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	check := func() (string, string) {
		_, out := b.run("", "rollback", "--program", program, "--within", "0s")
		text, _ := os.ReadFile(program)
		return string(text), out
	}
	c, err := credential.Load(credentialFile(b.state))
	if err != nil {
		t.Fatal(err)
	}
	unreachable := c
	unreachable.URL = "https://127.0.0.1:1"
	for _, k := range []struct {
		c              setup.Credential
		want, wantText string
	}{
		{unreachable, "two", "the previous one cannot either"},
		{c, "two", "reachable again"}, // the end of an outage restarts the period
		{c, "one", "was rolled back: it did not connect within 0s, but the previous version can"},
	} {
		if err := credential.Store(credentialFile(b.state), k.c); err != nil {
			t.Fatal(err)
		}
		if is, out := check(); is != k.want || !strings.Contains(out, k.wantText) {
			t.Errorf("%s: %q is installed: %s", k.c.URL, is, out)
		}
	}
}

// A version that finally connects while the previous one is checking connectivity stays
// installed.
func TestRollbackTooLate(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	r := b.start(p)
	p.waitUntil("it polls", func() bool { return len(p.polls) > 0 })
	r.stop()
	program, proven := filepath.Join(b.dir, "muster-host"), filepath.Join(b.state, provenFile)
	for path, text := range map[string]string{program: "two", proven: "one"} {
		if err := os.WriteFile(path, []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	p.mu.Lock()
	p.onOwned = func() { os.WriteFile(proven, []byte("two"), 0o755) }
	p.mu.Unlock()
	code, out := b.run("", "rollback", "--program", program, "--within", "0s")
	if is, _ := os.ReadFile(program); code != 0 || string(is) != "two" {
		t.Errorf("status %d, %q is installed: %s", code, is, out)
	}
	if _, err := os.Lstat(filepath.Join(b.state, rolledBackFile)); err == nil {
		t.Error("a rollback was recorded")
	}
}

// A file without the permission to execute stands in for one on a file system that is mounted with noexec.
func TestSavedAgentCanRun(t *testing.T) {
	state, bin := t.TempDir(), t.TempDir()
	file := filepath.Join(state, provenFile)
	for _, c := range []struct {
		version string
		mode    os.FileMode
		copies  int
	}{{"one", 0o700, 0}, {"two", 0o600, 1}, {"three", 0o600, 1}} {
		if err := atomicfile.Replace(file, []byte(c.version), c.mode); err != nil {
			t.Fatal(err)
		}
		if err := keepRunnable(file, filepath.Join(bin, "muster-host")); err != nil {
			t.Fatal(err)
		}
		if _, err := exec.LookPath(file); err != nil {
			t.Errorf("version %s: %v", c.version, err)
		}
		if text, _ := os.ReadFile(file); string(text) != c.version {
			t.Errorf("got version %q, want %q", text, c.version)
		}
		if copies, _ := os.ReadDir(bin); len(copies) != c.copies {
			t.Errorf("version %s: got %v beside the program, want %d files", c.version, copies, c.copies)
		}
	}
	if err := dropProven(state); err != nil {
		t.Fatal(err)
	}
	for _, dir := range []string{state, bin} {
		if left, _ := os.ReadDir(dir); len(left) > 0 {
			t.Errorf("%v is left", left)
		}
	}
}

func TestProgramForOtherProcessor(t *testing.T) {
	if isForOtherProcessor("/proc/self/exe") {
		t.Error("the running program is taken for another architecture's")
	}
	const sparc = "\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\x2b\x00"
	for content, want := range map[string]bool{sparc: true, "#!/bin/sh\nexec something else\n": false, "": false} {
		path := filepath.Join(t.TempDir(), "muster-host")
		if err := os.WriteFile(path, []byte(content), 0o755); err != nil {
			t.Fatal(err)
		}
		if got := isForOtherProcessor(path); got != want {
			t.Errorf("%q: got %v, want %v", content, got, want)
		}
	}
}
