package host

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/state"
	"muster.internal/internal/testbed/expect"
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
	expect.NoError(t, "filepath.EvalSymlinks", err)
	return &testHost{t, dir, filepath.Join(dir, "state")}
}

// run runs a command. DIR stands for the test directory in its arguments and its output.
func (b *testHost) run(args ...string) commandResult {
	return b.runWithInput("", args...)
}

// apply runs the apply command with a declaration on standard input.
func (b *testHost) apply(declaration string, flags ...string) commandResult {
	return b.runWithInput(declaration, append([]string{"apply", "-"}, flags...)...)
}

func (b *testHost) runWithInput(stdin string, args ...string) commandResult {
	var expanded []string
	for _, arg := range args {
		expanded = append(expanded, strings.ReplaceAll(arg, "DIR", b.dir))
	}
	result := runHost(b.t, b.expand(stdin), append(expanded, "--state", b.state)...)
	result.output = strings.ReplaceAll(result.output, b.dir, "DIR")
	return result
}

// path returns the path of a file in the test directory.
func (b *testHost) path(name string) string { return filepath.Join(b.dir, name) }

// expectFile checks the content of a file in the test directory.
func (b *testHost) expectFile(name, want string) {
	b.t.Helper()
	expect.Equal(b.t, "the content of "+name, readText(b.t, b.path(name)), want)
}

// expand replaces DIR and OWNED in a declaration with the test directory and the
// current user.
func (b *testHost) expand(in string) string {
	in = strings.ReplaceAll(in, "DIR", b.dir)
	return strings.ReplaceAll(in, "OWNED", fmt.Sprintf(`owner: "%d", group: "%d"`, os.Getuid(), os.Getgid()))
}

const hello = `
resources:
- directory: {path: DIR/etc, OWNED}
- file: {path: DIR/etc/motd, content: "hello\n", OWNED}
`

func TestDryRunShowsChangesWithoutMakingThem(t *testing.T) {
	host := newTestHost(t)
	host.apply(hello, "--dry-run").expectExactly(exitSuccess, `changed  directory:DIR/etc  created
changed  file:DIR/etc/motd  created
    --- DIR/etc/motd
    +++ DIR/etc/motd (declared)
    @@ -0,0 +1,1 @@
    +hello
would be: changed (2 changed)
`)
	expectMissing(t, host.path("etc"))
}

func TestApplyCreatesResourcesOnce(t *testing.T) {
	host := newTestHost(t)
	host.apply(hello).expectExactly(exitSuccess, `changed  directory:DIR/etc  created
changed  file:DIR/etc/motd  created
outcome: changed (2 changed)
`)
	host.apply(hello).expectExactly(exitSuccess, "outcome: ok (2 ok)\n")
}

func TestApplyRevertsManualChange(t *testing.T) {
	host := newTestHost(t)
	host.apply(hello).mustExit(exitSuccess)
	host.write("etc/motd", "hello\nby hand\n")

	host.apply(hello, "--dry-run").expectExactly(exitSuccess, `changed  file:DIR/etc/motd  updated: changed outside muster since it was last applied
    --- DIR/etc/motd
    +++ DIR/etc/motd (declared)
    @@ -1,2 +1,1 @@
     hello
    -by hand
would be: changed (1 ok, 1 changed)
`)
	host.apply(hello).expectExactly(exitSuccess, `changed  file:DIR/etc/motd  updated: changed outside muster since it was last applied
outcome: changed (1 ok, 1 changed)
`)
	host.expectFile("etc/motd", "hello\n")
	host.run("owned").expectExit(exitSuccess, "file:DIR/etc/motd  created", "local")
}

// These declare the file DIR/theirs, which the tests create beforehand.
const (
	overExistingFile = `resources: [{file: {path: DIR/theirs, content: "ours\n", mode: "0600", OWNED}}]`
	adoptingFile     = `resources: [{file: {path: DIR/theirs, content: "ours\n", mode: "0600", OWNED}, adopt: true}]`
)

// An unmanaged file is kept and makes the apply incomplete. Adopting it backs up the
// original, which restore brings back.
func TestApplyAdoptRestore(t *testing.T) {
	host := newTestHost(t)
	writeText(t, host.path("theirs"), "theirs\n", 0o600)
	host.apply(overExistingFile).expectExit(exitIncomplete,
		`kept     file:DIR/theirs: this file already existed and is not managed by the agent; set "adopt": true and "resolve": "take" to change it`,
		"-theirs\n    +ours")

	// Adoption alone does not overwrite other content, so the apply completes only if the content matches.
	host.apply(adoptingFile).expectExit(exitIncomplete, "kept     file:DIR/theirs  adopted")
	withSameContent := strings.ReplaceAll(adoptingFile, "ours", "theirs")
	host.apply(withSameContent).expectExit(exitSuccess)

	host.write("theirs", "changed\n")
	host.run("restore", "DIR/theirs").expectExactly(exitSuccess, "restored the original file:DIR/theirs; it is no longer managed\n")
	host.expectFile("theirs", "theirs\n")

	// The original can be restored only once.
	host.run("restore", "DIR/theirs").expectExactly(exitFailed,
		"muster-host: cannot restore file:DIR/theirs: it was found, not adopted, so there is no original\n")
}

func TestRestoreRejectsUnmanagedFile(t *testing.T) {
	host := newTestHost(t)
	host.apply(hello).mustExit(exitSuccess)
	host.run("restore", "DIR/other").expectExactly(exitFailed,
		"muster-host: file:DIR/other is not managed by the agent; run `muster-host owned` to list managed resources\n")
}

// A path that is not a regular file is neither adopted as one nor read. A device may be
// endless, and a FIFO blocks.
func TestAdoptRejectsNonRegularFile(t *testing.T) {
	devZero := int(unix.Mkdev(1, 5))
	for kind, create := range map[string]func(path string) error{
		"directory":  func(path string) error { return os.MkdirAll(path+"/full", 0o755) },
		"named pipe": func(path string) error { return unix.Mkfifo(path, 0o600) },
		"socket":     func(path string) error { return unix.Mknod(path, unix.S_IFSOCK|0o600, 0) },
		"device":     func(path string) error { return unix.Mknod(path, unix.S_IFCHR|0o600, devZero) },
	} {
		if kind == "device" && os.Getuid() != 0 {
			continue // only root can create a device
		}
		t.Run(kind, func(t *testing.T) {
			host := newTestHost(t)
			expect.NoError(t, "creating the "+kind, create(host.path("theirs")))
			reason := fmt.Sprintf("a %s is at this path, and the declared file cannot adopt it; move it away, or declare another path", kind)

			withoutAdopt := host.apply(overExistingFile)
			withoutAdopt.expectExit(exitIncomplete, reason)
			withoutAdopt.expectNotInOutput("+ours")

			failure := "failed   file:DIR/theirs: " + reason + "\n"
			host.apply(adoptingFile, "--dry-run").expectExactly(exitFailed, failure+"would be: failed (1 failed)\n")
			host.apply(adoptingFile).expectExactly(exitFailed, failure+"outcome: failed (1 failed)\n")
			const emptyLedger = "RESOURCE  ORIGIN  SINCE  GENERATION  ORIGINAL\n"
			host.run("owned").expectExactly(exitSuccess, emptyLedger)
		})
	}
}

// Secret content never appears in any output.
func TestApplyShowsNoSecret(t *testing.T) {
	host := newTestHost(t)
	const secretFile = "resources: [{file: {path: DIR/key, content: hunter2, secret: true, OWNED}}]"
	for _, result := range []commandResult{
		host.apply(secretFile, "--dry-run"),
		host.apply(secretFile),
		host.apply(secretFile, "--output", "json"),
		host.run("owned", "--output", "json"),
	} {
		result.expectExit(exitSuccess)
		result.expectNotInOutput("hunter2")
	}
}

// A tool that fails may print a secret of any file in the declaration.
func TestFailedToolShowsNoSecret(t *testing.T) {
	for tool, failing := range map[string]string{
		"validator": `{file: {path: DIR/main, content: a, validate: [/bin/sh, -c, "cat DIR/key; exit 1", "%s"], OWNED}}`,
		"action":    `{action: {name: show, command: [/bin/sh, -c, "cat DIR/key; exit 1"], unless: [/bin/false]}}`,
	} {
		t.Run(tool, func(t *testing.T) {
			host := newTestHost(t)
			declaration := `resources: [{file: {path: DIR/key, content: "hunter2  hunter3", secret: true, OWNED}}, ` + failing + "]"
			for _, result := range []commandResult{host.apply(declaration), host.run("briefing")} {
				result.expectExit(exitFailed, "[secret]")
				result.expectNotInOutput("hunter")
			}
		})
	}
}

func TestApplyBadInput(t *testing.T) {
	host := newTestHost(t)
	host.run("apply").expectExactly(exitUsage, "muster-host apply: missing FILE\n")
	host.run("apply", "DIR/none").expectExactly(exitFailed, "muster-host: open DIR/none: no such file or directory\n")
	for declaration, problem := range map[string]string{
		`{}`:                              `resources: is required; to declare none, use "resources":[]`,
		`{"confirm":"2m","resources":[]}`: "confirm: only a declaration from the control plane can be confirmed",
		`resources: [{file: {path: DIR/a, mode: 644}}]`: "resources[0] (file:DIR/a): file.mode: must be a quoted string, not a number",
	} {
		host.apply(declaration).expectExactly(exitFailed, "muster-host: -: "+problem+"\n")
	}

	// None of the failed commands still holds the lock of the state directory.
	dir, err := state.Open(host.state, 0)
	expect.NoError(t, "state.Open", err)
	dir.Close()
}

// The JSON report has the format that the link and the briefing use.
func TestApplyJSON(t *testing.T) {
	host := newTestHost(t)
	result := host.apply(hello, "--output", "json")
	result.mustExit(exitSuccess)
	var report resource.Report
	expect.NoError(t, "decoding the report", json.Unmarshal([]byte(result.output), &report))
	expect.Equal(t, "the outcome", report.Outcome, resource.OutcomeChanged)
	expect.Equal(t, "the trigger", report.Trigger, "local")
	expect.Len(t, "the report's lines", report.Lines, 2)
	if report.Finished.Before(report.Started) {
		t.Errorf("the apply finished at %v, before its start at %v", report.Finished, report.Started)
	}
}

// newHostWithConflict returns a host that has applied DIR/declared.yaml, which adopts DIR/theirs
// and declares other content for it.
func newHostWithConflict(t *testing.T) *testHost {
	t.Helper()
	b := newTestHost(t)
	writeText(t, b.path("theirs"), "theirs\n", 0o600)
	b.write("declared.yaml", b.expand(adoptingFile))
	b.run("apply", "DIR/declared.yaml").mustExit(exitIncomplete)
	return b
}

// resolveConflict resolves the conflict of newHostWithConflict with "take" or "keep".
func (b *testHost) resolveConflict(resolution string) commandResult {
	return b.run("adopt", "resolve", "DIR/theirs", resolution, "--file", "DIR/declared.yaml")
}

// Either resolution fails without --file, which names the declaration. A resolution other than "take" or "keep" is a usage error.
func TestAdoptResolveRejectsBadArguments(t *testing.T) {
	host := newHostWithConflict(t)
	host.run("adopt", "resolve", "DIR/theirs", "take").expectExit(exitFailed, "--file")
	host.run("adopt", "resolve", "DIR/theirs", "keep").expectExit(exitFailed, "--file")
	host.run("adopt", "resolve", "DIR/theirs", "both").expectExit(exitUsage)
}

func TestResolvingWithTakeOverwritesTheFile(t *testing.T) {
	host := newHostWithConflict(t)
	host.resolveConflict("take")
	host.expectFile("theirs", "ours\n")
	// The first resolution has ended the conflict, so a second one fails.
	host.resolveConflict("take").expectExit(exitFailed, "has no conflict")
}

// Resolving a conflict with "keep" leaves the file as it is, and later applies name that choice. "take"
// can still overwrite the file, after which there is no conflict left to resolve.
func TestKeptFileCanBeTakenLater(t *testing.T) {
	host := newHostWithConflict(t)
	host.resolveConflict("keep")
	host.expectFile("theirs", "theirs\n")
	host.run("apply", "DIR/declared.yaml").expectExit(exitIncomplete, "an operator chose to keep")

	host.resolveConflict("take")
	host.expectFile("theirs", "ours\n")
	host.resolveConflict("keep").expectExit(exitFailed, "has no conflict")
}

func TestBriefingFailsBeforeTheFirstApply(t *testing.T) {
	newTestHost(t).run("briefing").expectExactly(exitFailed, "muster-host: nothing has been applied on this machine yet\n")
}

// A binary source is copied exactly, and is not printed as a diff.
func TestApplyBinarySource(t *testing.T) {
	const binary = "\x99\xff\x80\n"
	host := newTestHost(t)
	host.write("key", binary)
	host.write("d.yaml", host.expand("resources: [{file: {path: DIR/copy, source: key, OWNED}}]"))
	host.run("apply", "DIR/d.yaml", "--dry-run").expectExactly(exitSuccess, "changed  file:DIR/copy  created\nwould be: changed (1 changed)\n")
	host.run("apply", "DIR/d.yaml").expectExactly(exitSuccess, "changed  file:DIR/copy  created\noutcome: changed (1 changed)\n")
	host.expectFile("copy", binary)
}
