package driver

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/internal/testbed/expect"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/download"
)

// A pathHost applies declarations to a temporary directory with the real agent and
// drivers. It is also the agent's ledger.
type pathHost struct {
	t          *testing.T
	dir, state string
	ledger     map[resource.Ref]resource.Owned
}

func newPathHost(t *testing.T) *pathHost {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("root only: the default owner is root")
	}
	dir, err := filepath.EvalSymlinks(t.TempDir())
	expect.NoError(t, "EvalSymlinks", err)
	return &pathHost{t, dir, t.TempDir(), map[resource.Ref]resource.Owned{}}
}

func (h *pathHost) Get(ref resource.Ref) (resource.Owned, bool) { o, ok := h.ledger[ref]; return o, ok }
func (h *pathHost) All() []resource.Owned                       { return slices.Collect(maps.Values(h.ledger)) }
func (h *pathHost) Write(o resource.Owned) error                { h.ledger[o.Ref] = o; return nil }
func (h *pathHost) Forget(ref resource.Ref) error               { delete(h.ledger, ref); return nil }
func (h *pathHost) Sync() error                                 { return nil }

func (h *pathHost) path(name string) string { return filepath.Join(h.dir, name) }

func (h *pathHost) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

// apply applies a YAML list in which ~ is the directory and TAKE adopts. It checks the
// outcome and that the report mentions each text, and returns the report.
func (h *pathHost) apply(list string, want resource.Outcome, mentions ...string) string {
	h.t.Helper()
	d, err := resource.Parse("d", []byte(strings.NewReplacer("~", h.dir, "TAKE", "adopt: true, resolve: take").Replace("resources: ["+list+"]")))
	h.must(err)
	drivers, err := NewResources(Config{Originals: filepath.Join(h.state, "originals")})
	h.must(err)
	report, err := agent.Apply(agent.Work{Declaration: &d}, drivers, h)
	h.must(err)
	text := ""
	for _, l := range report.Lines {
		text += strings.ReplaceAll(l.Text(), h.dir, "~")
	}
	if report.Outcome != want || slices.ContainsFunc(mentions, func(m string) bool { return !strings.Contains(text, m) }) {
		h.t.Fatalf("the apply of [%s] has the outcome %s, want %s with a report that mentions %q; the report is:\n%s",
			list, report.Outcome, want, mentions, text)
	}
	return text
}

// converge checks that a declaration changes something once, and then nothing.
func (h *pathHost) converge(list string, mentions ...string) {
	h.t.Helper()
	h.apply(list, resource.OutcomeChanged, mentions...)
	h.apply(list, resource.OutcomeOK)
}

func (h *pathHost) write(name, content string, mode uint32, id int) {
	h.t.Helper()
	h.must(os.WriteFile(h.path(name), []byte(content), 0o600))
	h.must(os.Chown(h.path(name), id, id))
	h.must(unix.Chmod(h.path(name), mode))
}

// expect checks everything in the directory, as "NAME MODE UID:GID CONTENT".
func (h *pathHost) expect(want ...string) {
	h.t.Helper()
	var got []string
	h.must(fs.WalkDir(os.DirFS(h.dir), ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if name == "." {
			return nil
		}
		var st unix.Stat_t
		err = unix.Lstat(h.path(name), &st)
		line := fmt.Sprintf("%s %o %d:%d", name, st.Mode&0o7777, st.Uid, st.Gid)
		if target, e := os.Readlink(h.path(name)); e == nil {
			line = name + " -> " + target
		} else if d.Type().IsRegular() {
			content, _ := os.ReadFile(h.path(name))
			line += " " + string(content)
		}
		got = append(got, line)
		return err
	}))
	if !slices.Equal(got, want) {
		h.t.Fatalf("the directory has\n%q, want\n%q", got, want)
	}
}

func TestBinaryFile(t *testing.T) {
	h := newPathHost(t)
	h.converge(`{file: {path: ~/a, content: !!binary /wD+}}`)
	h.expect("a 644 0:0 \xff\x00\xfe")
}

func TestAdoptedFileKeepsUndeclaredOwnerAndMode(t *testing.T) {
	for name, c := range map[string]struct {
		foundMode uint32 // the file is found with the owner 7:7
		declared  string // further fields of the file
		want      string // MODE UID:GID
	}{
		"nothing declared":               {0o640, "", "640 7:7"},
		"setuid and setgid stay":         {0o6755, "", "6755 7:7"},
		"mode declared":                  {0o640, `, mode: "0600"`, "600 7:7"},
		"group declared":                 {0o640, `, group: "9"`, "640 7:9"},
		"a new owner drops setuid":       {0o4755, ", owner: root", "755 0:7"},
		"a secret that anybody can read": {0o644, ", secret: true", "600 7:7"},
		"a secret that a group can read": {0o640, ", secret: true", "640 7:7"},
	} {
		t.Run(name, func(t *testing.T) {
			h := newPathHost(t)
			h.write("a", "old", c.foundMode, 7)
			file := `file: {path: ~/a, content: new` + c.declared + `}`
			h.converge("{" + file + ", TAKE}")
			h.expect("a " + c.want + " new")

			// The ledger remembers the adoption, so a deleted file returns with the same access.
			h.must(os.Remove(h.path("a")))
			h.converge("{" + file + "}")
			h.expect("a " + c.want + " new")

			h.converge("", "restored")
			h.expect(fmt.Sprintf("a %o 7:7 old", c.foundMode))
		})
	}
}

func TestAdoptedDirectoryKeepsUndeclaredOwnerAndMode(t *testing.T) {
	h := newPathHost(t)
	h.must(os.Mkdir(h.path("d"), 0o700))
	h.must(os.Chown(h.path("d"), 7, 7))
	h.apply(`{directory: {path: ~/d}, adopt: true}`, resource.OutcomeOK)
	h.converge(`{directory: {path: ~/d, group: "9"}, adopt: true}`)
	h.expect("d 700 7:9")
}

// A crash before the rename leaves the file as it was found, so there is nothing to restore.
// Undeclaring the file must still remove the temporary copy of that crash.
func TestReleaseRemovesTemporaryCopy(t *testing.T) {
	h := newPathHost(t)
	h.write("f", "found", 0o644, 0)
	h.apply(`{file: {path: ~/f, content: found}, TAKE}`, resource.OutcomeOK)
	h.write(".f.muster-new", "new", 0o600, 0)
	h.apply(``, resource.OutcomeOK, "forgotten")
	h.expect("f 644 0:0 found")
}

// The declaration of an adopted file drops its mode, owner and group. Nothing may
// change, not even the ledger entry, so that no service restarts.
func TestAdoptedFileStopsNamingItsAccess(t *testing.T) {
	h := newPathHost(t)
	h.write("a", "old", 0o644, 0)
	h.converge(`{file: {path: ~/a, content: new, mode: "0644", owner: root, group: root}, TAKE}`)
	before := h.All()[0].Applied
	h.apply(`{file: {path: ~/a, content: new}, TAKE}`, resource.OutcomeOK)
	expect.Equal(t, "the applied state in the ledger", h.All()[0].Applied, before)
}

func TestAdoptionKeepsACL(t *testing.T) {
	const aclAttribute = "system.posix_acl_access"
	const acl = "\x02\x00\x00\x00" + "\x01\x00\x06\x00\xff\xff\xff\xff" + "\x02\x00\x04\x00\x07\x00\x00\x00" + // user 7 may read
		"\x04\x00\x00\x00\xff\xff\xff\xff" + "\x10\x00\x04\x00\xff\xff\xff\xff" + "\x20\x00\x00\x00\xff\xff\xff\xff"
	h := newPathHost(t)
	h.write("a", "old", 0o600, 0)
	if err := unix.Setxattr(h.path("a"), aclAttribute, []byte(acl), 0); err != nil {
		t.Skip("no ACLs here: ", err)
	}
	expectACL := func(when string) {
		t.Helper()
		value := make([]byte, 100)
		n, err := unix.Getxattr(h.path("a"), aclAttribute, value)
		expect.NoError(t, "Getxattr "+when, err)
		expect.Equal(t, "the ACL "+when, string(value[:n]), acl)
	}

	h.converge(`{file: {path: ~/a, content: new}, TAKE}`)
	expectACL("after the file was replaced")

	h.converge(`{file: {path: ~/a}, absent: true}`)
	h.converge("")
	expectACL("after the file was deleted and restored")
}

// The declared file is behind a symbolic link, and has a second hard link. The report must
// mention both, and the other hard link keeps the old content.
func TestReportNamesRealPathAndHardLinks(t *testing.T) {
	h := newPathHost(t)
	h.must(os.Mkdir(h.path("real"), 0o700))
	h.must(os.Symlink("real", h.path("link")))
	h.write("real/a", "old", 0o644, 0)
	h.must(os.Link(h.path("real/a"), h.path("twin")))
	h.apply(`{file: {path: ~/link/a, content: new}, adopt: true}`, resource.OutcomeKept, "its real path is ~/real/a")
	h.converge(`{file: {path: ~/link/a, content: new}, TAKE}`, "one of 2 hard links", "its real path is ~/real/a")
	h.expect("link -> real", "real 700 0:0", "real/a 644 0:0 new", "twin 644 0:0 old")
}

func TestReportNamesReplacedSymlink(t *testing.T) {
	h := newPathHost(t)
	h.write("twin", "old", 0o644, 0)
	h.must(os.Symlink("twin", h.path("resolv.conf")))
	h.converge(`{file: {path: ~/resolv.conf, content: new}, TAKE}`, "it replaced a symbolic link to twin")
}

func TestLinkIntoStateDirectoryIsRefused(t *testing.T) {
	h := newPathHost(t)
	h.must(os.Symlink(h.state, h.path("state")))
	h.apply(`{file: {path: ~/state/x}}`, resource.OutcomeFailed, "in the agent's state directory")
}

func TestSymlinksAndFilesReplaceEachOtherAndAreRestored(t *testing.T) {
	h := newPathHost(t)
	h.write("file", "old", 0o640, 7)
	h.must(os.Symlink("file", h.path("link")))
	h.must(os.Symlink("odd\xff", h.path("odd"))) // the target is not UTF-8
	original := []string{"file 640 7:7 old", "link -> file", "odd -> odd\xff"}

	// Without adoption, nothing is replaced.
	h.apply(`{symlink: {path: ~/link, target: x}}, {file: {path: ~/odd}}`, resource.OutcomeKept)
	h.expect(original...)

	h.converge(`{symlink: {path: ~/new, target: x}}, {symlink: {path: ~/odd, target: x}, TAKE}, {file: {path: ~/link, content: new}, TAKE}`)
	h.expect("file 640 7:7 old", "link 644 0:0 new", "new -> x", "odd -> x")

	// The two paths that are no longer declared are restored.
	h.converge(`{symlink: {path: ~/new, target: z}}, {symlink: {path: ~/file, target: z}, TAKE}`)
	h.expect("file -> z", "link -> file", "new -> z", "odd -> odd\xff")

	h.converge("")
	h.expect(original...)
}

func TestAbsentPathsAreDeletedOnlyIfAdoptedAndAreRestored(t *testing.T) {
	h := newPathHost(t)
	h.must(os.MkdirAll(h.path("d/e"), 0o700))
	h.must(os.Chown(h.path("d"), 7, 7))
	h.write("d/e/file", "old", 0o4750, 7)
	h.must(os.Symlink("e/file", h.path("d/link")))
	original := []string{"d 700 7:7", "d/e 700 0:0", "d/e/file 4750 7:7 old", "d/link -> e/file"}
	everyPath := func(fields string) string {
		return fmt.Sprintf(`{file: {path: ~/d/e/file}, %s}, {symlink: {path: ~/d/link}, %[1]s},
			{directory: {path: ~/d/e}, %[1]s}, {directory: {path: ~/d}, %[1]s}`, fields)
	}

	// Nothing is deleted without adoption, nor is a directory whose contents are not declared absent too.
	h.apply(everyPath("absent: true"), resource.OutcomeKept)
	h.apply(`{directory: {path: ~/d}, absent: true, TAKE}`, resource.OutcomeFailed, "contains files")
	h.expect(original...)

	// With adoption every path is deleted, and it returns when it is undeclared.
	h.converge(everyPath("absent: true, TAKE"))
	h.expect()
	h.converge("")
	h.expect(original...)
}

// makeHuge extends a file so far that an apply would take hours if the agent read it.
func (h *pathHost) makeHuge(name string) {
	if err := os.Truncate(h.path(name), 1<<43); err != nil {
		h.t.Skip("no huge files here: ", err)
	}
}

func TestHugeFileIsReplacedAndRemovedUnread(t *testing.T) {
	h := newPathHost(t)
	const list = `{file: {path: ~/a, content: x}}`
	h.converge(list)
	h.makeHuge("a")
	h.converge(list, "changed outside muster")
	h.makeHuge("a")
	h.converge("", "removed")
}

func TestHugeFileIsNotAdopted(t *testing.T) {
	h := newPathHost(t)
	h.write("a", "x", 0o644, 0)
	h.makeHuge("a")
	const list = `{file: {path: ~/a, content: ""}, TAKE}`
	h.apply(list, resource.OutcomeFailed, "adopts files of at most 1024 MiB")

	// A file of exactly the limit is adopted, and is still sparse when it is restored.
	h.must(os.Truncate(h.path("a"), download.MaxFileBytes))
	h.converge(list)
	h.makeHuge("a")
	h.converge("", "restored")
	var st unix.Stat_t
	h.must(unix.Stat(h.path("a"), &st))
	expect.Equal(t, "the size of the restored file", st.Size, download.MaxFileBytes)
	if maxBlocks := int64(1 << 14); st.Blocks > maxBlocks {
		t.Errorf("the restored file occupies %d blocks, want at most %d", st.Blocks, maxBlocks)
	}
}

func TestNamedPipeInPlaceOfManagedFileIsLeftAlone(t *testing.T) {
	h := newPathHost(t)
	const list = `{file: {path: ~/a, content: x}}`
	h.converge(list)
	h.must(os.Remove(h.path("a")))
	h.must(unix.Mkfifo(h.path("a"), 0o600))
	h.apply(list, resource.OutcomeFailed, "refusing to replace")
	h.apply("", resource.OutcomeKept)
}

// validatedFile declares ~/a with a validator that accepts a file with the word "good", and prints any other file.
func validatedFile(fields string) string {
	return `{file: {path: ~/a, ` + fields + `, validate: [sh, -c, 'grep -q good "$0" || ! echo "$0": $(cat "$0")', "%s"]}}`
}

func TestFileIsCreatedOnlyIfValid(t *testing.T) {
	h := newPathHost(t)
	h.apply(validatedFile("content: typo"), resource.OutcomeFailed, "validation with sh failed", "~/a: typo")
	h.expect()
	h.converge(validatedFile("content: good"))
	h.expect("a 644 0:0 good")
}

func TestFailedValidationDoesNotShowSecret(t *testing.T) {
	h := newPathHost(t)
	h.converge(validatedFile("content: good"))
	report := h.apply(validatedFile("content: hunter2, secret: true"), resource.OutcomeFailed, "not shown")
	expect.NotContains(t, "the report", report, "hunter2")
	h.expect("a 644 0:0 good")
}

func TestMissingValidatorLeavesFileUnchanged(t *testing.T) {
	h := newPathHost(t)
	h.converge(validatedFile("content: good"))
	h.apply(`{file: {path: ~/a, content: "", validate: [no-such-validator, "%s"]}}`, resource.OutcomeFailed, "not found")
	h.expect("a 644 0:0 good")
}

func TestMissingParentIsExplained(t *testing.T) {
	h := newPathHost(t)
	for _, list := range []string{`{file: {path: ~/d/e/a}}`, `{directory: {path: ~/d/e}}`, `{symlink: {path: ~/d/a, target: x}}`} {
		h.apply(list, resource.OutcomeFailed, `the directory ~/d does not exist; declare it before this resource, as in "- directory: {path: ~/d}"`)
	}
}
