package storage

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// stackedDisks mounts one disk inside another, and puts the agent's state on the inner
// one.
func stackedDisks(t *testing.T, filesystem string) (s *diskFixture, state, at, device string) {
	s = newDiskFixture(t)
	lower, upper := s.newDisk("lower"), s.newDisk("upper")
	s.plug(lower, "a")
	s.plug(upper, "b")
	d := s.declaredDisk("a", "a", "ext4")
	s.expect("the lower", s.put(d), "mounted")
	u := s.declaredDisk("b", "b", filesystem)
	u.Path = filepath.Join(d.Path, "srv", "data")
	t.Cleanup(func() { unix.Unmount(u.Path, unix.MNT_DETACH) })
	s.expect("the upper", s.put(u), "mounted")
	state = filepath.Join(u.Path, "host", "state")
	for name, text := range map[string]string{"credential": "secret", "originals/1": "was", "deep/er/file": "x"} {
		file := filepath.Join(state, name)
		if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink("credential", filepath.Join(state, "link")); err != nil {
		t.Fatal(err)
	}
	if err := os.Chown(filepath.Join(state, "deep"), 7, 8); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(filepath.Join(state, "originals/1"), 0o640); err != nil {
		t.Fatal(err)
	}
	s.stateDir = state
	return s, state, u.Path, upper
}

// describeTree returns a text listing of everything under dir.
func describeTree(t *testing.T, dir string) string {
	t.Helper()
	b := new(strings.Builder)
	if err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		var st unix.Stat_t
		unix.Lstat(path, &st)
		text := ""
		if info.Mode().IsRegular() {
			c, err := os.ReadFile(path)
			if err != nil {
				return err
			}
			text = string(c)
		}
		b.WriteString(strings.Join([]string{strings.TrimPrefix(path, dir), info.Mode().String(), string(rune('0' + st.Uid)), string(rune('0' + st.Gid)), text}, " ") + "\n")
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

// underneath returns a path to the directory hidden by a mount point. It is valid until
// the test ends.
func underneath(t *testing.T, at string) string {
	t.Helper()
	to := t.TempDir()
	if err := unix.Mount(filepath.Dir(at), to, "", unix.MS_BIND, ""); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { unix.Unmount(to, unix.MNT_DETACH) })
	return filepath.Join(to, filepath.Base(at))
}

// After a move, the state is at the same path and is erased from the disk.
func TestStateIsMovedOff(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	for _, filesystem := range []string{"ext4", "btrfs"} {
		t.Run(filesystem, func(t *testing.T) {
			s, state, at, device := stackedDisks(t, filesystem)
			before := describeTree(t, state)
			if err := s.Remove(at); err == nil || !strings.Contains(err.Error(), "will move it to the file system below") || s.stateOn != at {
				t.Fatalf("removing the disk with the state on it: %v, %q", err, s.stateOn)
			}
			half := filepath.Join(underneath(t, at), "host", "state") // leftovers of an interrupted attempt
			if err := os.MkdirAll(filepath.Join(half, "originals"), 0o700); err != nil {
				t.Fatal(err)
			}
			for _, name := range []string{copyMark, "credential", "originals/stale"} {
				if err := os.WriteFile(filepath.Join(half, name), []byte("half"), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			if err := s.m.MoveState(state, at); err != nil {
				t.Fatal(err)
			}
			if all, err := s.m.mountsAt(at); len(all) > 0 || err != nil {
				t.Errorf("it is still mounted: %v %v", all, err)
			}
			if after := describeTree(t, state); after != before {
				t.Errorf("after the move:\n%s, want\n%s", after, before)
			}
			if err := s.Remove(at); err != nil {
				t.Errorf("after the move: %v", err)
			}
			old := t.TempDir()
			if err := unix.Mount(device, old, filesystem, 0, ""); err != nil {
				t.Fatal(err)
			}
			defer unix.Unmount(old, 0)
			if left := describeTree(t, filepath.Join(old, "host", "state")); strings.Count(left, "\n") != 1 {
				t.Errorf("the disk still has\n%s", left)
			}
		})
	}
}

// If killed after any step, with or without a reboot, the agent finds its complete
// state, can write to it, and can move it off the disk.
func TestStateMoveInterrupted(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	for _, filesystem := range []string{"ext4", "btrfs"} {
		t.Run(filesystem, func(t *testing.T) { interruptMoves(t, filesystem) })
	}
}

func interruptMoves(t *testing.T, filesystem string) {
	s, state, at, device := stackedDisks(t, filesystem)
	before, below := describeTree(t, state), filepath.Join(underneath(t, at), "host", "state")
	what := ""
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
	}
	killAfter := func(steps int) {
		v, err := s.m.planMove(state, at)
		must(err)
		defer v.close()
		for _, step := range v.steps()[:steps] {
			must(step())
			if hasMark(below, copyMark) {
				s.expect("a second agent", fmt.Sprint(s.m.RecoverState(state)), "another muster-host")
			}
		}
	}
	const copied, unmounted, committed = 3, 4, 5
	for steps := 1; steps <= committed; steps++ {
		for _, restart := range []bool{false, true} {
			what = fmt.Sprintf("after %d steps, restart %v", steps, restart)
			if killAfter(steps); steps == copied { // simulate a partial copy
				must(os.RemoveAll(filepath.Join(below, "originals")))
			}
			if restart && steps < unmounted {
				must(unix.Unmount(at, 0))
			}
			must(s.m.RecoverState(state))
			_, err := s.m.EraseOldState(state)
			must(err)
			must(os.WriteFile(filepath.Join(state, "credential"), []byte("secret"), 0o600))
			if steps < committed {
				must(s.m.MoveState(state, at))
			}
			if after := describeTree(t, state); after != before {
				t.Fatalf("%s: got\n%s, want\n%s", what, after, before)
			}
			must(unix.Mount(device, at, filesystem, 0, ""))
			if left := describeTree(t, state); strings.Count(left, "\n") != 1 {
				t.Fatalf("%s: the disk still has\n%s", what, left)
			}
			must(copyTree(below, state))
			must(emptyDir(below))
		}
	}
	what = "with the disk pulled"
	killAfter(unmounted)
	s.pull(device)
	s.expect(what, fmt.Sprint(s.m.RecoverState(state)), "unfinished copy")
	s.plug(device, "b")
	must(s.m.RecoverState(state))
	killAfter(committed)
	s.expect("remove", fmt.Sprint(s.Remove(at)), "has not been erased yet")
	must(unix.Mount(device, at, filesystem, 0, ""))
	s.expect("mounted manually", fmt.Sprint(s.m.RecoverState(state)), "hides it")
	must(unix.Unmount(at, 0))
	s.pull(device)
	_, err := s.m.EraseOldState(state)
	s.expect(what, fmt.Sprint(err), "muster machine credential rekey")
	must(s.Remove(at))
}

// A state that cannot be moved is left unchanged.
func TestStateIsNotMoved(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	s, state, at, device := stackedDisks(t, "ext4")
	before := describeTree(t, state)
	beneath := underneath(t, at)
	refused := func(what, want string) {
		t.Helper()
		if err := s.m.MoveState(state, at); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", what, err)
		}
		if all, err := s.m.mountsAt(at); len(all) != 1 || err != nil {
			t.Fatalf("%s: mounted %v %v", what, all, err)
		}
		if after := describeTree(t, state); after != before {
			t.Errorf("%s: got\n%s, want\n%s", what, after, before)
		}
		if err := os.WriteFile(filepath.Join(filepath.Dir(state), "probe"), nil, 0o600); err != nil {
			t.Errorf("%s: it stays read-only: %v", what, err)
		}
		os.Remove(filepath.Join(filepath.Dir(state), "probe"))
		if _, err := os.Stat(filepath.Join(beneath, "host/state/credential")); err == nil {
			t.Errorf("%s: the credential is left on the file system below", what)
		}
	}
	file := filepath.Join(state, "credential")
	w, err := os.OpenFile(file, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	refused("open for writing", "is still in use")
	w.Close()
	r, err := os.Open(file)
	if err != nil {
		t.Fatal(err)
	}
	refused("open for reading", "is still in use")
	r.Close()
	link := filepath.Join(at, "link")
	if err := os.Symlink(state, link); err != nil {
		t.Fatal(err)
	}
	s.expect("a link that leaves with the disk", fmt.Sprint(s.m.MoveState(link, at)), "a symbolic link on it")
	unitDirs = []string{t.TempDir()} // this process runs no other test
	unit := filepath.Join(unitDirs[0], strings.NewReplacer("-", `\x2d`, "/", "-").Replace(at[1:])+".mount")
	if err := os.WriteFile(unit, []byte("[Mount]\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	refused("systemd mounts it", "remove or mask the unit")
	os.Truncate(unit, 0)
	os.RemoveAll(filepath.Join(beneath, "host"))
	theirs := filepath.Join(beneath, "host", "state")
	if err := os.MkdirAll(theirs, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(theirs, "ledger"), []byte("somebody's"), 0o600); err != nil {
		t.Fatal(err)
	}
	refused("something is there", "already has files at")
	if text, _ := os.ReadFile(filepath.Join(theirs, "ledger")); string(text) != "somebody's" {
		t.Errorf("the existing file now contains %q", text)
	}
	os.RemoveAll(filepath.Join(beneath, "host"))
	other := t.TempDir()
	if err := unix.Mount(state, other, "", unix.MS_BIND, ""); err != nil {
		t.Fatal(err)
	}
	s.stateDir = other
	if err := s.Remove(at); err == nil || !strings.Contains(err.Error(), "through another mount") {
		t.Errorf("by a bind mount: %v", err)
	}
	unix.Unmount(other, 0)
	memory := t.TempDir()
	if err := unix.Mount("tmpfs", memory, "tmpfs", 0, ""); err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(memory, unix.MNT_DETACH)
	again := filepath.Join(memory, "data")
	if err := os.Mkdir(again, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := unix.Unmount(at, 0); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount(device, again, "ext4", 0, ""); err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(again, unix.MNT_DETACH)
	s.stateDir = filepath.Join(again, "host", "state")
	if err := s.Remove(again); err == nil || !strings.Contains(err.Error(), "it is in memory") || s.stateOn != "" {
		t.Errorf("above a file system in memory: %v", err)
	}
	s.stateDir = filepath.Join(s.dir, "disks", "b", "host")
	if err := os.MkdirAll(s.stateDir, 0o700); err != nil {
		t.Fatal(err)
	}
	s.expect("a disk over the state", s.put(s.declaredDisk("b", "b", "ext4")), "is in use") // still mounted above
	unix.Unmount(again, unix.MNT_DETACH)
	s.expect("a disk over the state", s.put(s.declaredDisk("b", "b", "ext4")), "would hide the agent's state directory")
}

func TestInFstab(t *testing.T) {
	table := filepath.Join(t.TempDir(), "fstab")
	if err := os.WriteFile(table, []byte("# /srv/a\n\n#UUID=1 /srv/b ext4\nUUID=2\t/srv/c  ext4 defaults 0 2\nLABEL=x /srv/with\\040space xfs\nshort\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for at, want := range map[string]string{"/srv/a": "", "/srv/b": "", "/srv/c": "UUID=2 /srv/c ext4 defaults 0 2", "/srv/with space": `LABEL=x /srv/with\040space xfs`, "/srv": ""} {
		if got, err := inFstab(table, at); got != want || err != nil {
			t.Errorf("%s: %q, %v", at, got, err)
		}
	}
	if got, err := inFstab(table+"-none", "/srv/c"); got != "" || err != nil {
		t.Errorf("without a table: %q, %v", got, err)
	}
}
