package files

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/host/passwd"
)

func newTestPathDriver(t *testing.T) (*Driver, string) {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	users, groups, err := passwd.LoadLocal()
	if err != nil {
		t.Fatal(err)
	}
	return New(filepath.Join(dir, "state", "originals"), users, groups), dir
}

// ownFile declares a file owned by the test's account.
func ownFile(path, mode string) *resource.File {
	return &resource.File{Path: path, Empty: true, Mode: mode, Owner: fmt.Sprint(os.Getuid()), Group: fmt.Sprint(os.Getgid())}
}

func mustRead(t *testing.T, p *Driver, path string) resource.State {
	t.Helper()
	s, err := p.Read(path)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// mustPutFile applies a file and checks that it reads back as declared.
func mustPutFile(t *testing.T, p *Driver, f *resource.File, text string) {
	t.Helper()
	f.SetContent(text)
	if err := p.PutFile(f, text, false, mustRead(t, p, f.Path)); err != nil {
		t.Fatal(err)
	}
	r := resource.Resource{File: f}
	want, _ := r.DesiredState(nil)
	if current := mustRead(t, p, f.Path); !current.Satisfies(want) {
		t.Error(cmp.Diff(want, current))
	}
}

func TestPutFile(t *testing.T) {
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "a")
	if s := mustRead(t, p, path); s != nil {
		t.Errorf("a missing path reads as %v", s)
	}
	if s := mustRead(t, p, filepath.Join(dir, "no", "directory", "a")); s != nil {
		t.Errorf("a missing path reads as %v", s)
	}
	old := unix.Umask(0o077)
	defer unix.Umask(old)
	mustPutFile(t, p, ownFile(path, "0644"), "one\n")
	mustPutFile(t, p, ownFile(path, "4755"), "one\n")
	mustPutFile(t, p, ownFile(path, ""), strings.Repeat("two\n", 100_000))
	mustPutFile(t, p, ownFile(path, "0600"), "")
	left, _ := os.ReadDir(dir)
	if len(left) != 1 {
		t.Errorf("temporary files remain: %v", left)
	}
}

// Changing the mode keeps the inode. Changing the content replaces the file and keeps
// its extended attributes.
func TestPutFileKeepsLabels(t *testing.T) {
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "a")
	mustPutFile(t, p, ownFile(path, "0644"), "one")
	before, _ := os.Stat(path)
	if err := unix.Setxattr(path, "user.label", []byte("kept"), 0); errors.Is(err, unix.ENOTSUP) {
		t.Skip("this file system has no extended attributes")
	} else if err != nil {
		t.Fatal(err)
	}
	mustPutFile(t, p, ownFile(path, "0600"), "one")
	if after, _ := os.Stat(path); !os.SameFile(before, after) {
		t.Error("a mode change replaced the file")
	}
	mustPutFile(t, p, ownFile(path, "0600"), "two")
	if after, _ := os.Stat(path); os.SameFile(before, after) {
		t.Error("its content was changed in place")
	}
	b := make([]byte, 16)
	if n, err := unix.Getxattr(path, "user.label", b); err != nil || string(b[:n]) != "kept" {
		t.Errorf("its label is %q, %v", b[:n], err)
	}
}

func TestFormerOwnerCannotWriteThroughOpenFile(t *testing.T) {
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "a")
	mustPutFile(t, p, ownFile(path, "0755"), "good")
	if err := os.Chown(path, 12345, -1); err != nil {
		t.Skip("only root can give a file away")
	}
	held, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()
	mustPutFile(t, p, ownFile(path, "4755"), "good")
	if _, err := held.WriteString("evil"); err != nil {
		t.Fatal(err)
	}
	if text, _ := os.ReadFile(path); string(text) != "good" {
		t.Errorf("the file has %q", text)
	}
}

// A replaced file that inherited its directory's label could become unreadable to its
// service.
func TestPutFileKeepsSELinuxLabel(t *testing.T) {
	const name, label = "security.selinux", "system_u:object_r:etc_t:s0\x00"
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "a")
	mustPutFile(t, p, ownFile(path, "0644"), "one")
	if err := unix.Setxattr(path, name, []byte(label), 0); err != nil {
		t.Skipf("%s cannot be set here: %v", name, err)
	}
	mustPutFile(t, p, ownFile(path, "0644"), "two")
	b := make([]byte, 256)
	if n, err := unix.Getxattr(path, name, b); err != nil || string(b[:n]) != label {
		t.Errorf("its label is %q, %v", b[:max(n, 0)], err)
	}
}

// PutFile replaces neither a path of another type nor a file that appeared in the
// meantime.
func TestPutFileReplacesNothingElse(t *testing.T) {
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "a")
	for what, make := range map[string]func() error{
		"directory":  func() error { return os.Mkdir(path, 0o755) },
		"symlink":    func() error { return os.Symlink("/etc/shadow", path) },
		"named pipe": func() error { return unix.Mkfifo(path, 0o600) },
	} {
		if err := make(); err != nil {
			t.Fatal(err)
		}
		current := mustRead(t, p, path)
		if current["type"] != what {
			t.Errorf("%v is not a %s", current, what)
		}
		err := p.PutFile(ownFile(path, ""), "x", false, current)
		if want := fmt.Sprintf("refusing to replace the %s at %s with a file; move it away first", what, path); err == nil || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
		if err := p.PutFile(ownFile(path, ""), "x", false, nil); !errors.Is(err, unix.EEXIST) {
			t.Errorf("a %s that came meanwhile: %v", what, err)
		}
		if now := mustRead(t, p, path); now["type"] != what {
			t.Errorf("the %s is a %s now", what, now["type"])
		}
		os.Remove(path)
	}
}

// The next write removes the temporary file left by a crash, whatever its type.
func TestPutFileAfterCrash(t *testing.T) {
	p, dir := newTestPathDriver(t)
	temp := filepath.Join(dir, ".a.muster-new")
	if err := os.WriteFile(temp, []byte("half"), 0o600); err != nil {
		t.Fatal(err)
	}
	mustPutFile(t, p, ownFile(filepath.Join(dir, "a"), ""), "whole")
	target := filepath.Join(dir, "target")
	os.Symlink(target, temp)
	mustPutFile(t, p, ownFile(filepath.Join(dir, "a"), ""), "again")
	if _, err := os.Lstat(target); err == nil {
		t.Error("a planted link beside it was followed")
	}
	os.WriteFile(temp, nil, 0o600)
	if err := p.Remove(resource.NewRef(resource.KindFile, filepath.Join(dir, "a"))); err != nil {
		t.Fatal(err)
	}
	if left, _ := os.ReadDir(dir); len(left) != 0 {
		t.Errorf("left: %v", left)
	}
}

// A link that another user could have planted in the path is not followed. The system's
// own links are.
func TestPlantedLink(t *testing.T) {
	p, dir := newTestPathDriver(t)
	outside := filepath.Join(dir, "outside")
	open := filepath.Join(dir, "open")
	for _, d := range []string{outside, open} {
		if err := os.Mkdir(d, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	link := filepath.Join(open, "link")
	if err := os.Symlink(outside, link); err != nil {
		t.Fatal(err)
	}
	mustPutFile(t, p, ownFile(filepath.Join(link, "mine"), ""), "x") // own link in a private directory
	refused := func(cause string) {
		t.Helper()
		err := p.PutFile(ownFile(filepath.Join(link, "a"), ""), "x", false, nil)
		if err == nil || !strings.Contains(err.Error(), link+", which account") {
			t.Errorf("%s: %v", cause, err)
		}
		if _, err := os.Lstat(filepath.Join(outside, "a")); err == nil {
			t.Errorf("%s: it was written through the link", cause)
		}
	}
	if err := os.Chmod(open, 0o777); err != nil {
		t.Fatal(err)
	}
	refused("in a directory that anybody can write to")
	os.Chmod(open, 0o755)
	if os.Getuid() != 0 {
		t.Skip("root only: links of other accounts")
	}
	if err := os.Lchown(link, 65534, 65534); err != nil {
		t.Fatal(err)
	}
	refused("of another account")
	if _, err := p.Read(filepath.Join(link, "mine")); err == nil {
		t.Error("it is read through the link")
	}
}

func TestWalkFollowsSystemLinks(t *testing.T) {
	p, _ := newTestPathDriver(t)
	if real, err := os.Readlink("/bin"); err != nil || real != "usr/bin" {
		t.Skip("/bin is not a link here")
	}
	if s := mustRead(t, p, "/bin/sh"); s == nil {
		t.Error("there is no /bin/sh")
	}
	dir := t.TempDir()
	os.Symlink("b", filepath.Join(dir, "a"))
	os.Symlink("a", filepath.Join(dir, "b"))
	if _, err := p.Read(filepath.Join(dir, "a", "x")); !errors.Is(err, unix.ELOOP) {
		t.Errorf("a loop: %v", err)
	}
}

func TestPutDirectory(t *testing.T) {
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "d")
	d := &resource.Directory{Path: path, Mode: "2750", Owner: fmt.Sprint(os.Getuid()), Group: fmt.Sprint(os.Getgid())}
	for _, mode := range []string{"2750", "0700", ""} {
		d.Mode = mode
		if err := p.PutDirectory(d, mustRead(t, p, path)); err != nil {
			t.Fatal(err)
		}
		want, _ := (&resource.Resource{Directory: d}).DesiredState(nil)
		if current := mustRead(t, p, path); !current.Satisfies(want) {
			t.Error(cmp.Diff(want, current))
		}
	}
	os.WriteFile(filepath.Join(path, "theirs"), nil, 0o600)
	ref := resource.NewRef(resource.KindDirectory, path)
	if err := p.Remove(ref); !errors.Is(err, agent.ErrNotEmpty) {
		t.Errorf("removing a directory with unmanaged files: %v", err)
	}
	os.Remove(filepath.Join(path, "theirs"))
	for range 2 { // the second time it is already gone
		if err := p.Remove(ref); err != nil {
			t.Error(err)
		}
	}
}

// Only regular files are backed up. Reading a FIFO that another process holds open
// would block.
func TestBackupRegularFilesOnly(t *testing.T) {
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "fifo")
	if err := unix.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	held, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()
	if _, err := p.Backup(resource.NewRef(resource.KindFile, path)); !errors.Is(err, fs.ErrInvalid) {
		t.Errorf("%v", err)
	}
}

// An original is restored with its content, mode, owner and labels.
func TestBackupAndRestore(t *testing.T) {
	p, dir := newTestPathDriver(t)
	path := filepath.Join(dir, "a")
	mustPutFile(t, p, ownFile(path, "0640"), "theirs")
	o := resource.Owned{Ref: resource.NewRef(resource.KindFile, path), Origin: resource.OriginAdopted, Found: mustRead(t, p, path)}
	var err error
	if o.Original, err = p.Backup(o.Ref); err != nil {
		t.Fatal(err)
	}
	mustPutFile(t, p, ownFile(path, "0600"), "ours")
	for range 2 {
		if err := p.Restore(o); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(o.Found, mustRead(t, p, path)); diff != "" {
			t.Error(diff)
		}
		os.Remove(path) // the second restore finds it removed
	}
	os.Mkdir(path, 0o755)
	if err := p.Restore(o); err == nil || !strings.Contains(err.Error(), "refusing to replace") {
		t.Error(err)
	}
	os.Remove(path)
	os.Remove(o.Original)
	if err := p.Restore(o); err == nil || !strings.Contains(err.Error(), "cannot open the backup of the original") {
		t.Error(err)
	}
}

func TestUnknownAccount(t *testing.T) {
	p, dir := newTestPathDriver(t)
	f := ownFile(filepath.Join(dir, "a"), "")
	f.Owner = "no-such-account"
	if err := p.PutFile(f, "x", false, nil); err == nil || err.Error() != `this machine has no account "no-such-account"` {
		t.Error(err)
	}
}

// Full disks, read-only disks and immutable files are reported, and leave no partial
// changes.
func TestUnwritablePaths(t *testing.T) {
	if !hosttest.InNamespaces(t, syscall.CLONE_NEWNS, func() { hosttest.MakeMountsPrivate(t) }, func() {}) {
		return
	}
	p, dir := newTestPathDriver(t)
	small := filepath.Join(dir, "small")
	os.Mkdir(small, 0o755)
	if err := unix.Mount("tmpfs", small, "tmpfs", 0, "size=64k"); err != nil {
		t.Skip("nothing can be mounted here: ", err)
	}
	t.Cleanup(func() { unix.Unmount(small, unix.MNT_DETACH) })
	path := filepath.Join(small, "a")
	mustPutFile(t, p, ownFile(path, ""), "small")
	if err := p.PutFile(ownFile(path, ""), strings.Repeat("x", 1<<20), false, mustRead(t, p, path)); !errors.Is(err, unix.ENOSPC) {
		t.Errorf("a full disk: %v", err)
	}
	if b, _ := os.ReadFile(path); string(b) != "small" {
		t.Errorf("a full disk: the file holds %q", b)
	}
	if left, _ := os.ReadDir(small); len(left) != 1 {
		t.Errorf("a full disk: left %v", left)
	}
	if err := unix.Mount("", small, "", unix.MS_REMOUNT|unix.MS_RDONLY, ""); err != nil {
		t.Fatal(err)
	}
	if err := p.PutFile(ownFile(path, ""), "y", false, mustRead(t, p, path)); !errors.Is(err, unix.EROFS) {
		t.Errorf("a read-only file system: %v", err)
	}
	if err := p.Remove(resource.NewRef(resource.KindDirectory, small)); err == nil {
		t.Error("a mount point was removed")
	}

	fixed := filepath.Join(dir, "fixed")
	mustPutFile(t, p, ownFile(fixed, ""), "one")
	if out, err := exec.Command("chattr", "+i", fixed).CombinedOutput(); err != nil {
		t.Logf("no immutable files here: %s", out)
		return
	}
	t.Cleanup(func() { exec.Command("chattr", "-i", fixed).Run() })
	for what, err := range map[string]error{
		"content": p.PutFile(ownFile(fixed, ""), "two", false, mustRead(t, p, fixed)),
		"mode":    p.PutFile(ownFile(fixed, "0600"), "one", false, mustRead(t, p, fixed)),
		"removal": p.Remove(resource.NewRef(resource.KindFile, fixed)),
	} {
		if err == nil || !strings.Contains(err.Error(), "the file is marked immutable") {
			t.Errorf("%s: %v", what, err)
		}
	}
	if left, _ := os.ReadDir(dir); len(left) != 2 {
		t.Errorf("left: %v", left)
	}
}

// A file that has grown since its size was read is hashed only up to that size.
func TestHashStopsAtSize(t *testing.T) {
	p, dir := newTestPathDriver(t)
	file := filepath.Join(dir, "a")
	if err := os.WriteFile(file, []byte("grown"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"", "gro"} {
		if got, err := p.hashFile(unix.AT_FDCWD, file, int64(len(want))); got != resource.Hash(want) {
			t.Errorf("%q: %s, %v", want, got, err)
		}
	}
}

// An owner's name may start with a digit, and may share its ID with another name.
func TestUnusualOwnerNames(t *testing.T) {
	p, dir := newTestPathDriver(t)
	f := ownFile(filepath.Join(dir, "a"), "")
	f.Owner = "2nd-name"
	p.users.Rows[f.Owner] = []string{f.Owner, "x", fmt.Sprint(os.Getuid()), "0"}
	p.declared = map[string]*resource.Resource{f.Path: {File: f}}
	mustPutFile(t, p, f, "x")
}
