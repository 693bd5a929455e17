package host

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/state"
)

// A testHost is a temporary directory, with a state directory, for running commands in.
type testHost struct {
	t     *testing.T
	dir   string
	state string
}

func newTestHost(t *testing.T) *testHost {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	return &testHost{t, dir, filepath.Join(dir, "state")}
}

// run runs a command, replacing DIR in its input and arguments with the test directory.
func (b *testHost) run(in string, args ...string) (int, string) {
	b.t.Helper()
	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "DIR", b.dir)
	}
	in = b.expand(in)
	var out bytes.Buffer
	code := runCommand(context.Background(), append(args, "--state", b.state), strings.NewReader(in), &out, &out)
	return code, strings.ReplaceAll(out.String(), b.dir, "DIR")
}

// expand replaces DIR and OWNED in a declaration with the test directory and the
// current user.
func (b *testHost) expand(in string) string {
	in = strings.ReplaceAll(in, "DIR", b.dir)
	return strings.ReplaceAll(in, "OWNED", fmt.Sprintf(`owner: "%d", group: "%d"`, os.Getuid(), os.Getgid()))
}

func (b *testHost) expect(in string, code int, want string, args ...string) {
	b.t.Helper()
	if got, text := b.run(in, args...); got != code || text != want {
		b.t.Errorf("%q: status %d, want %d\n got: %s\nwant: %s", args, got, code, text, want)
	}
}

const hello = `
resources:
- directory: {path: DIR/etc, OWNED}
- file: {path: DIR/etc/motd, content: "hello\n", OWNED}
`

func TestApplyFile(t *testing.T) {
	b := newTestHost(t)
	b.expect(hello, 0, `changed  directory:DIR/etc  created
changed  file:DIR/etc/motd  created
    --- DIR/etc/motd
    +++ DIR/etc/motd (declared)
    @@ -0,0 +1,1 @@
    +hello
would be: changed (2 changed)
`, "apply", "-", "--dry-run")
	if _, err := os.Lstat(filepath.Join(b.dir, "etc")); err == nil {
		t.Error("a dry run created something")
	}
	b.expect(hello, 0, "changed  directory:DIR/etc  created\nchanged  file:DIR/etc/motd  created\noutcome: changed (2 changed)\n", "apply", "-")
	b.expect(hello, 0, "outcome: ok (2 ok)\n", "apply", "-")
	motd := filepath.Join(b.dir, "etc", "motd")
	if err := os.WriteFile(motd, []byte("hello\nby hand\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	b.expect(hello, 0, `changed  file:DIR/etc/motd  updated: changed outside muster since it was last applied
    --- DIR/etc/motd
    +++ DIR/etc/motd (declared)
    @@ -1,2 +1,1 @@
     hello
    -by hand
would be: changed (1 ok, 1 changed)
`, "apply", "-", "--dry-run")
	b.expect(hello, 0, "changed  file:DIR/etc/motd  updated: changed outside muster since it was last applied\noutcome: changed (1 ok, 1 changed)\n", "apply", "-")
	if text, _ := os.ReadFile(motd); string(text) != "hello\n" {
		t.Errorf("the file contains %q", text)
	}
	if code, text := b.run("", "owned"); code != 0 || !strings.Contains(text, "file:DIR/etc/motd  created") || !strings.Contains(text, "local") {
		t.Errorf("%d %s", code, text)
	}
}

// An unmanaged file is kept and makes the apply incomplete. Adopting it backs up the
// original, which restore brings back.
func TestApplyAdoptRestore(t *testing.T) {
	b := newTestHost(t)
	path := filepath.Join(b.dir, "theirs")
	if err := os.WriteFile(path, []byte("theirs\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	file := "resources: [{file: {path: DIR/theirs, content: \"ours\\n\", mode: \"0600\", OWNED}ADOPT}]"
	code, text := b.run(strings.Replace(file, "ADOPT", "", 1), "apply", "-")
	if code != exitIncomplete || !strings.Contains(text, `kept     file:DIR/theirs: this file already existed and is not managed by the agent; set "adopt": true and "resolve": "take" to change it`) || !strings.Contains(text, "-theirs\n    +ours") {
		t.Errorf("%d %s", code, text)
	}
	adopting := strings.Replace(file, "ADOPT", ", adopt: true", 1)
	if code, text := b.run(adopting, "apply", "-"); code != exitIncomplete || !strings.Contains(text, "kept     file:DIR/theirs  adopted") {
		t.Errorf("%d %s", code, text)
	}
	if code, text := b.run(strings.ReplaceAll(adopting, "ours", "theirs"), "apply", "-"); code != 0 {
		t.Errorf("with a matching declaration: %d %s", code, text)
	}
	os.WriteFile(path, []byte("changed\n"), 0o644)
	b.expect("", 0, "restored the original file:DIR/theirs; it is no longer managed\n", "restore", "DIR/theirs")
	if text, _ := os.ReadFile(path); string(text) != "theirs\n" {
		t.Errorf("the file contains %q", text)
	}
	b.expect("", exitFailed, "muster-host: cannot restore file:DIR/theirs: it was found, not adopted, so there is no original\n", "restore", "DIR/theirs")
	b.expect("", exitFailed, "muster-host: file:DIR/other is not managed by the agent; run `muster-host owned` to list managed resources\n", "restore", "DIR/other")
}

// A path that is not a regular file is neither adopted as one nor read. A device may be
// endless, and a FIFO blocks.
func TestAdoptRejectsNonRegularFile(t *testing.T) {
	for what, plant := range map[string]func(path string) error{
		"directory":  func(path string) error { return os.MkdirAll(path+"/full", 0o755) },
		"named pipe": func(path string) error { return unix.Mkfifo(path, 0o600) },
		"socket":     func(path string) error { return unix.Mknod(path, unix.S_IFSOCK|0o600, 0) },
		"device":     func(path string) error { return unix.Mknod(path, unix.S_IFCHR|0o600, int(unix.Mkdev(1, 5))) }, // /dev/zero
	} {
		if what == "device" && os.Getuid() != 0 {
			continue
		}
		reason := fmt.Sprintf("a %s is at this path, and the declared file cannot adopt it; move it away, or declare another path", what)
		b := newTestHost(t)
		if err := plant(filepath.Join(b.dir, "theirs")); err != nil {
			t.Fatal(err)
		}
		file := `resources: [{file: {path: DIR/theirs, content: "ours\n", OWNED}ADOPT}]`
		code, text := b.run(strings.Replace(file, "ADOPT", "", 1), "apply", "-")
		if code != exitIncomplete || !strings.Contains(text, reason) || strings.Contains(text, "+ours") {
			t.Errorf("%s: %d %s", what, code, text)
		}
		want := "failed   file:DIR/theirs: " + reason + "\n"
		adopt := strings.Replace(file, "ADOPT", ", adopt: true", 1)
		b.expect(adopt, exitFailed, want+"would be: failed (1 failed)\n", "apply", "-", "--dry-run")
		b.expect(adopt, exitFailed, want+"outcome: failed (1 failed)\n", "apply", "-")
		b.expect("", 0, "RESOURCE  ORIGIN  SINCE  GENERATION  ORIGINAL\n", "owned")
	}
}

// Secret content never appears in any output.
func TestApplyShowsNoSecret(t *testing.T) {
	b := newTestHost(t)
	secret := "resources: [{file: {path: DIR/key, content: hunter2, secret: true, OWNED}}]"
	for _, args := range [][]string{{"apply", "-", "--dry-run"}, {"apply", "-"}, {"apply", "-", "--output", "json"}, {"owned", "--output", "json"}} {
		if code, text := b.run(secret, args...); code != 0 || strings.Contains(text, "hunter2") {
			t.Errorf("%q: %d %s", args, code, text)
		}
	}
}

func TestApplyBadInput(t *testing.T) {
	b := newTestHost(t)
	b.expect("", exitUsage, "muster-host apply: missing FILE\n", "apply")
	b.expect("{}", exitFailed, "muster-host: -: resources: is required; to declare none, use \"resources\":[]\n", "apply", "-")
	b.expect("", exitFailed, "muster-host: open DIR/none: no such file or directory\n", "apply", "DIR/none")
	b.expect(`{"confirm":"2m","resources":[]}`, exitFailed, "muster-host: -: confirm: only a declaration from the control plane can be confirmed\n", "apply", "-")
	b.expect("resources: [{file: {path: DIR/a, mode: 644}}]", exitFailed, "muster-host: -: resources[0] (file:DIR/a): file.mode: must be a quoted string, not a number\n", "apply", "-")
	d, err := state.Open(b.state, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
}

// The JSON report has the format that the link and the briefing use.
func TestApplyJSON(t *testing.T) {
	b := newTestHost(t)
	code, text := b.run(hello, "apply", "-", "--output", "json")
	var r resource.Report
	if err := json.Unmarshal([]byte(text), &r); err != nil || code != 0 || r.Outcome != resource.OutcomeChanged || len(r.Lines) != 2 || r.Trigger != "local" || r.Finished.Before(r.Started) {
		t.Errorf("%d %v %s", code, err, text)
	}
}

// Only an operator's decision resolves a conflict.
func TestAdoptResolve(t *testing.T) {
	for word, want := range map[string]string{"take": "ours\n", "keep": "theirs\n"} {
		b := newTestHost(t)
		path, file := filepath.Join(b.dir, "theirs"), filepath.Join(b.dir, "declared.yaml")
		os.WriteFile(path, []byte("theirs\n"), 0o600)
		os.WriteFile(file, []byte(b.expand(`resources: [{file: {path: DIR/theirs, content: "ours\n", mode: "0600", OWNED}, adopt: true}]`)), 0o600)
		if code, text := b.run("", "apply", file); code != exitIncomplete {
			t.Fatalf("%d %s", code, text)
		}
		if code, text := b.run("", "adopt", "resolve", "DIR/theirs", word); code != exitFailed || !strings.Contains(text, "--file") {
			t.Errorf("%s without its declaration: %d %s", word, code, text)
		}
		if code, text := b.run("", "adopt", "resolve", "DIR/theirs", "both"); code != exitUsage {
			t.Errorf("%d %s", code, text)
		}
		b.run("", "adopt", "resolve", "DIR/theirs", word, "--file", file)
		if text, _ := os.ReadFile(path); string(text) != want {
			t.Errorf("%s: the file contains %q", word, text)
		}
		if word == "keep" { // a kept resource can be taken later
			if code, text := b.run("", "apply", file); code != exitIncomplete || !strings.Contains(text, "an operator chose to keep") {
				t.Errorf("applied again: %d %s", code, text)
			}
			b.run("", "adopt", "resolve", "DIR/theirs", "take", "--file", file)
			if text, _ := os.ReadFile(path); string(text) != "ours\n" {
				t.Errorf("after a later take, the file contains %q", text)
			}
		}
		if code, text := b.run("", "adopt", "resolve", "DIR/theirs", word, "--file", file); code != exitFailed || !strings.Contains(text, "has no conflict") {
			t.Errorf("%s again: %d %s", word, code, text)
		}
	}
	b := newTestHost(t)
	b.expect("", exitFailed, "muster-host: nothing has been applied on this machine yet\n", "briefing")
}

// A binary source is copied exactly, and is not printed as a diff.
func TestApplyBinarySource(t *testing.T) {
	const content = "\x99\xff\x80\n"
	b := newTestHost(t)
	for name, text := range map[string]string{"key": content, "d.yaml": b.expand("resources: [{file: {path: DIR/copy, source: key, OWNED}}]")} {
		if err := os.WriteFile(filepath.Join(b.dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	b.expect("", 0, "changed  file:DIR/copy  created\nwould be: changed (1 changed)\n", "apply", "DIR/d.yaml", "--dry-run")
	b.expect("", 0, "changed  file:DIR/copy  created\noutcome: changed (1 changed)\n", "apply", "DIR/d.yaml")
	if got, err := os.ReadFile(filepath.Join(b.dir, "copy")); string(got) != content {
		t.Errorf("got %q, %v", got, err)
	}
}
