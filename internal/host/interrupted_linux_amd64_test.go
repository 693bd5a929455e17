package host

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/testbed"
)

// runAndKill runs a command in a subprocess, and kills it at the n-th system call that
// changes the test directory, or at the first call for which last returns true.
func (b *testHost) runAndKill(n int, last func(point) bool, env []string, args ...string) (at point, over bool, text string) {
	b.t.Helper()
	self, err := os.Executable()
	if err != nil {
		b.t.Fatal(err)
	}
	out, err := os.Create(filepath.Join(b.t.TempDir(), "out"))
	if err != nil {
		b.t.Fatal(err)
	}
	defer out.Close()
	seen := 0
	tr := tracer{watch: b.dir, decide: func(p point) fault {
		if p.call.changes {
			seen++
		}
		if over = over || last != nil && last(p); seen < n && !over || !p.call.changes {
			return pass
		}
		at = p
		return kill
	}}
	tr.run(b.t, append(append([]string{self}, args...), "--state", b.state), append(append(os.Environ(), asHost+"=traced"), env...), out)
	output, err := os.ReadFile(out.Name())
	if err != nil {
		b.t.Fatal(err)
	}
	return at, over || at.number == 0, string(output)
}

// A machine killed at any point during enrollment ends up enrolled as one node: with
// the same token if that is unused, and otherwise with a token for that node.
func TestEnrollInterruptedForReal(t *testing.T) {
	testbed.Part(t, "agent")
	t.Parallel()
	for n, over := 1, false; !over; n += 5 {
		p, b := newRealPlane(t, nil), newTestHost(t)
		token := filepath.Join(t.TempDir(), "token")
		word := p.IssueToken("")
		if err := os.WriteFile(token, []byte(word), 0o600); err != nil {
			t.Fatal(err)
		}
		var at point
		var text string
		at, over, text = b.runAndKill(n, nil, nil, "enroll", "--token", "@"+token, "--uuid", machine)
		switch code, out := b.enroll(word); code {
		case 0, exitEnrolled:
		case exitTokenUsed:
			if code, out := b.enroll(p.IssueToken(p.activeNode())); code != 0 {
				t.Errorf("killed at %v, then with another token: %d %s", at, code, out)
			}
		default:
			t.Errorf("killed at %v (%s), then: %d %s", at, text, code, out)
		}
		id := p.activeNode()
		r := b.start(nil)
		r.waitUntil(t, fmt.Sprintf("it connects after being killed at %v", at), func() bool { return p.isConnected(id) })
		r.stop()
		p.Close()
	}
}

// An agent killed at any point during retirement resumes it on restart, and the node is
// decommissioned.
func TestRetireInterruptedForReal(t *testing.T) {
	testbed.Part(t, "agent")
	t.Parallel()
	for n, over := 5, false; !over; n += 28 {
		p, b := newRealPlane(t, nil), newTestHost(t)
		id := p.enrollNode(b)
		p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
		r := b.start(nil)
		p.awaitReport(r, id, 1, "")
		r.waitUntil(t, "the ledger is mirrored", func() bool { o, err := p.Admin.NodeOwned(t.Context(), id); return err == nil && len(o.Owned) == 1 })
		r.stop()
		p.SendNodeCommand(id, "retire")
		var at point
		at, over, _ = b.runAndKill(n, func(p point) bool { return p.call.name == "unlinkat" && p.path == credentialFile(b.state) }, nil, "run")
		r = b.start(nil)
		r.waitUntil(t, fmt.Sprintf("it is decommissioned after it was killed at %v", at), func() bool { return p.activeNode() == "" })
		r.waitUntil(t, "it is hosted again", func() bool { _, err := os.Lstat(credentialFile(b.state)); return err != nil })
		if r.stop(); b.motd() != "" {
			t.Errorf("killed at %v: left %q", at, b.motd())
		}
		p.Close()
	}
}

// A rollback killed at any point is completed the next time, and records its reason.
func TestRollbackInterruptedForReal(t *testing.T) {
	testbed.Part(t, "agent")
	t.Parallel()
	points := 0
	for n, over := 1, false; !over; n += 3 {
		b := newTestHost(t)
		program := filepath.Join(b.dir, "muster-host")
		for path, text := range map[string]string{program: "two", filepath.Join(b.state, provenFile): "one"} {
			if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(path, []byte(text), 0o755); err != nil {
				t.Fatal(err)
			}
		}
		digest, err := digestFile(program)
		if err != nil {
			t.Fatal(err)
		}
		boot, err := bootID()
		if err != nil {
			t.Fatal(err)
		}
		if err := storeFile(filepath.Join(b.state, candidateFile), agent.Candidate{Digest: digest, Since: momentOf(boot), Failures: 2}); err != nil {
			t.Fatal(err)
		}
		failed := []string{"SERVICE_RESULT=signal"}
		var at point
		at, over, _ = b.runAndKill(n, nil, failed, "rollback", "--program", program)
		if text, err := os.ReadFile(program); string(text) != "two" && string(text) != "one" {
			t.Errorf("killed at %v: the program is %q, %v", at, text, err)
		}
		points++
		b.runAndKill(1<<30, nil, failed, "rollback", "--program", program) // the candidate fails again, or is already replaced
		if text, _ := os.ReadFile(program); string(text) != "one" {
			t.Errorf("killed at %v: after another failure the program is %q", at, text)
		}
		var output agent.RolledBack
		text, err := os.ReadFile(filepath.Join(b.state, rolledBackFile))
		if err != nil || json.Unmarshal(text, &output) != nil || output.Digest != digest || output.Reason == "" {
			t.Errorf("killed at %v: the rollback record is %s, %v", at, text, err)
		}
	}
	if points < 4 {
		t.Errorf("%d points", points)
	}
}
