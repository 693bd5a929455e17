package linux

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/flock"
)

// The mark of a move is in the directory that the state goes to, and holds an oldPlace.
// Its name says which of the two states counts, so the move happens by renaming it.
const (
	copyMark  = atomicfile.CopyMark // the one on the disk, which is untouched
	movedMark = "moved"             // this one; the other is still to be erased
)

// An oldPlace is where the state is moved from: enough to find it after a restart.
type oldPlace struct {
	Disk   resource.DataDisk `json:"disk"`
	Within string            `json:"within"` // the state directory, in the disk's file system
}

// A stateMove takes the state to the file system under its disk's mount point, where its
// path leads once the disk is unmounted. Both are reached through descriptors, since
// a path leads to only one of them at a time.
type stateMove struct {
	oldPlace
	state string      // as the host calls it
	below int         // the file system under the mount point
	old   int         // the mounted one
	lock  *flock.Lock // of where it goes
}

// openMove opens both places of a state that is on what is mounted at a path.
func openMove(state, at string) (*stateMove, error) {
	real, err := realPath(state)
	if err != nil {
		return nil, err
	}
	v := &stateMove{state: state}
	v.Disk.Path = at
	if v.Within, err = filepath.Rel(at, real); err != nil || !filepath.IsLocal(v.Within) {
		return nil, byAnotherMount(state)
	}
	how := uint(unix.OPEN_TREE_CLONE | unix.OPEN_TREE_CLOEXEC)
	if v.old, err = unix.OpenTree(unix.AT_FDCWD, at, how); err != nil {
		return nil, wrap("open the mount", at, err)
	}
	if v.below, err = unix.OpenTree(unix.AT_FDCWD, filepath.Dir(at), how); err != nil {
		unix.Close(v.old)
		return nil, wrap("open the file system below", at, err)
	}
	return v, nil
}

func realPath(path string) (string, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return "", err
	}
	return filepath.EvalSymlinks(path)
}

func byAnotherMount(state string) error {
	return fmt.Errorf("the host's own state (%s) is on that disk by another mount, or by a link on it: stop muster-host, move that directory, start it with --state NEW, and it lets the disk go", state)
}

func (v *stateMove) close() {
	if v.lock != nil {
		v.lock.Close()
	}
	unix.Close(v.below)
	unix.Close(v.old)
}

// to is where the state goes.
func (v *stateMove) to() string {
	return inMount(v.below, filepath.Join(filepath.Base(v.Disk.Path), v.Within))
}

func inMount(fd int, path string) string { return fmt.Sprintf("/proc/self/fd/%d/%s", fd, path) }

// planMove looks whether the host's state can be moved off the disk that is mounted at a
// path, and says why not.
func (m *Machine) planMove(state, at string) (*stateMove, error) {
	const again = "the host's own state (%s) is on it, and the next start of this machine would mount it again and hide what was moved: "
	if line, err := inFstab("/etc/fstab", at); err != nil {
		return nil, err
	} else if line != "" {
		return nil, fmt.Errorf(again+"take %q out of /etc/fstab", state, line)
	}
	if file := mountUnit(unitDirs, at); file != "" {
		return nil, fmt.Errorf(again+"remove or mask the unit %s, without stopping it", state, file)
	}
	mounts, err := m.mounts(at)
	if err != nil {
		return nil, err
	}
	is, err := m.mountedAt(at)
	if err != nil {
		return nil, err
	}
	if len(mounts) != 1 || mounts[0].root != "/" || is[resource.FieldIdentity] == "" { // it would not be found again
		return nil, byAnotherMount(state)
	}
	v, err := openMove(state, at)
	if err != nil {
		return nil, err
	}
	v.Disk.ID, v.Disk.Identity, v.Disk.Filesystem = is[resource.FieldID], is[resource.FieldIdentity], is[resource.FieldFilesystem]
	if err := lasts(v.below, v.old); err != nil {
		v.close()
		return nil, fmt.Errorf("the host's own state (%s) is on it, and below %s there is no other place for it: %w", state, at, err)
	}
	return v, nil
}

// MoveState moves the host's state off the disk that is mounted at a path, to the
// file system below, and unmounts the disk: the state's path leads to the new place
// then, and the old one is erased. Nobody may have the state open, and nothing else may
// use the disk. Cut short at any point, RecoverState and EraseOldState see to the rest.
func (m *Machine) MoveState(state, at string) error {
	v, err := m.planMove(state, at)
	if err != nil {
		return err
	}
	defer v.close()
	for _, step := range v.steps() {
		if err := step(); err != nil {
			return errors.Join(err, v.undo())
		}
	}
	return nil
}

func (v *stateMove) steps() []func() error {
	return []func() error{v.mark, v.freeze, v.copy, v.unmount, v.commit, func() error { return v.erase(v.old, v.state) }}
}

// lockMove keeps a host that starts meanwhile from taking a move for one that was cut short.
func lockMove(dir string) (*flock.Lock, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	l, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		err = errors.New("another muster-host is moving the host's state; try again")
	}
	return l, err
}

// mark takes the new place. What is there and is no copy is somebody's, and is left alone.
func (v *stateMove) mark() (err error) {
	if err := os.MkdirAll(filepath.Dir(v.to()), 0o755); err != nil {
		return err
	}
	if err := os.MkdirAll(v.to(), 0o700); err != nil {
		return err
	}
	if v.lock, err = lockMove(v.to()); err != nil {
		return err
	}
	if there, err := os.ReadDir(v.to()); err != nil {
		return err
	} else if len(there) > 0 && !hasMark(v.to(), copyMark) {
		return fmt.Errorf("on the file system below %s there is something at %s already, which is not looked into: unmount the disk and move it away", v.Disk.Path, v.state)
	}
	if err := empty(v.to()); err != nil {
		return err
	}
	text, err := json.Marshal(v.oldPlace)
	if err != nil {
		return err
	}
	// The mark is a link, which is there with its text or not at all, and leaves no
	// temporary file that would pass for somebody's.
	mark := filepath.Join(v.to(), copyMark)
	if err := os.RemoveAll(mark); err != nil {
		return err
	}
	if err := os.Symlink(string(text), mark); err != nil {
		return err
	}
	return writeBack(v.to())
}

// freeze makes the disk read-only: what is copied is what there is.
func (v *stateMove) freeze() error {
	return stillUsed(v.Disk.Path, unix.MountSetattr(unix.AT_FDCWD, v.Disk.Path, 0, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY}))
}

func (v *stateMove) copy() error {
	if err := copyTree(filepath.Join(v.Disk.Path, v.Within), v.to()); err != nil {
		return err
	}
	return writeBack(v.to())
}

func (v *stateMove) unmount() error { return stillUsed(v.Disk.Path, unix.Unmount(v.Disk.Path, 0)) }

// commit has the copy count, if the state's path leads to it.
func (v *stateMove) commit() error {
	if !hasMark(v.state, copyMark) {
		return byAnotherMount(v.state)
	}
	return os.Rename(filepath.Join(v.to(), copyMark), filepath.Join(v.to(), movedMark))
}

// erase ends a move: the credential must not leave with the disk.
func (p oldPlace) erase(mount int, state string) error {
	if err := atomicfile.SyncDir(state); err != nil { // that the new one counts
		return err
	}
	if err := empty(inMount(mount, p.Within)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return p.notErased(err)
	}
	return dropMark(state, movedMark)
}

func (p oldPlace) notErased(why error) error {
	return fmt.Errorf("the host's own state was moved off disk %s, and is not erased there (%w): it is tried again while the disk is plugged in", p.Disk.Identity, why)
}

// undo puts back a move that has not happened. The mark stays for the next try: nothing
// else mounts the disk after a restart.
func (v *stateMove) undo() error {
	if v.lock == nil || !hasMark(v.to(), copyMark) {
		return nil
	}
	at := v.Disk.Path
	if hasMark(filepath.Join(at, v.Within), copyMark) { // it is unmounted
		if err := attach(v.old, at); err != nil {
			return err
		}
	}
	if err := unix.MountSetattr(unix.AT_FDCWD, at, 0, &unix.MountAttr{Attr_clr: unix.MOUNT_ATTR_RDONLY}); err != nil {
		return wrap("make writable", at, err)
	}
	return empty(v.to())
}

func attach(mount int, at string) error {
	return wrap("mount", at, unix.MoveMount(mount, "", unix.AT_FDCWD, at, unix.MOVE_MOUNT_F_EMPTY_PATH))
}

func stillUsed(at string, err error) error {
	if errors.Is(err, unix.EBUSY) {
		return fmt.Errorf("something still uses %s; it is tried again", at)
	}
	if err != nil {
		return wrap("unmount", at, err)
	}
	return nil
}
