package host

import (
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/testbed"
)

// buildOlderAgent builds a muster-host that supports neither directories nor secret
// files.
func buildOlderAgent(t *testing.T) (program string) {
	t.Helper()
	dir, replaced := t.TempDir(), map[string]string{}
	for name, known := range map[string][][2]string{
		"resource.go": {{`json:"directory,omitempty"`, `json:"-"`}},
		"unknown.go":  {{"slices.Contains(Kinds, Kind(name))", `slices.Contains(Kinds, Kind(name)) && name != "directory"`}},
		"file.go":     {{`json:"secret,omitempty"`, `json:"-"`}},
	} {
		file, err := filepath.Abs("../../api/resource/" + name)
		if err != nil {
			t.Fatal(err)
		}
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, k := range known {
			if !strings.Contains(string(text), k[0]) {
				t.Fatalf("%s has no %s", file, k[0])
			}
			text = []byte(strings.Replace(string(text), k[0], k[1], 1))
		}
		replaced[file] = filepath.Join(dir, name)
		if err := os.WriteFile(replaced[file], text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replaced})
	if err != nil {
		t.Fatal(err)
	}
	program = filepath.Join(dir, "muster-host")
	if err := os.WriteFile(filepath.Join(dir, "overlay.json"), overlay, 0o600); err != nil {
		t.Fatal(err)
	}
	testbed.DependOnProgram(t, "muster-host")
	build := exec.Command("go", "build", "-overlay", filepath.Join(dir, "overlay.json"), "-o", program, "../../cmd/muster-host")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return program
}

// An older agent applies what it understands, reports what it does not, and removes
// nothing that an unknown resource might replace. A newer version then completes the
// work without a new declaration.
func TestOlderAgentForReal(t *testing.T) {
	testbed.Part(t, "packaging")
	program := buildOlderAgent(t)
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	p.declare(b, id, "resources: [{file: {path: DIR/gone, OWNED}}, {file: {path: DIR/key, content: old, OWNED}}]")
	r := new(process)
	r.done = make(chan int, 1)
	c := exec.CommandContext(t.Context(), program, "run", "--state", b.state)
	c.Stdout, c.Stderr = &r.out, &r.out
	r.end = func() { _ = c.Process.Signal(os.Interrupt) }
	if err := c.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = c.Wait()
		r.done <- c.ProcessState.ExitCode()
	}()
	t.Cleanup(func() { r.stop() })
	if n := p.awaitReport(r, id, 1, ""); n.Report.Outcome != resource.OutcomeChanged {
		t.Errorf("%+v", n.Report)
	}
	p.declare(b, id, `resources: [{file: {path: DIR/motd, content: two, OWNED}}, {file: {path: DIR/key, content: new, secret: true, OWNED}},
 {directory: {path: DIR/d, OWNED}}, {file: {path: DIR/d/in, OWNED}}]`)
	got := p.awaitReport(r, id, 2, "").Report
	text := ""
	for _, l := range got.Lines {
		text += strings.ReplaceAll(l.Text(), b.dir, "DIR")
	}
	if want := `kept     file:DIR/gone: no longer declared, but it may have been replaced by directory:DIR/d, which this version of muster-host does not understand; a newer version will check again
changed  file:DIR/motd  created
failed   file:DIR/key: this version of muster-host does not support the field "secret"; update it
failed   directory:DIR/d: this version of muster-host does not support the kind "directory"; update it
unknown  file:DIR/d/in: skipped: dependency directory:DIR/d failed
`; text != want || got.Outcome != resource.OutcomeFailed {
		t.Errorf("%s: %s", got.Outcome, text)
	}
	if code, text := r.stop(); code != 0 {
		t.Errorf("status %d: %s", code, text)
	}
	key, gone := filepath.Join(b.dir, "key"), filepath.Join(b.dir, "gone")
	if is, err := os.ReadFile(key); err != nil || string(is) != "old" {
		t.Errorf("%q, %v", is, err)
	}
	if _, err := os.Stat(gone); err != nil {
		t.Error(err)
	}
	now := b.start(nil)
	now.waitUntil(t, "the newer version has applied it", func() bool {
		n, err := p.Admin.NodeReport(t.Context(), id)
		return err == nil && n.Report.Generation == 2 && n.Report.Version == api.Build && n.Report.Outcome == resource.OutcomeChanged
	})
	if is, err := os.ReadFile(key); err != nil || string(is) != "new" {
		t.Errorf("%q, %v", is, err)
	}
	if _, err := os.Stat(gone); !errors.Is(err, os.ErrNotExist) {
		t.Error(err)
	}
}
