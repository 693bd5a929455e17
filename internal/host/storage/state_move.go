package storage

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/flock"
)

// While the agent's state directory is being moved off a disk, the destination directory has a
// marker whose content is a moveSource. The marker's name shows which copy of the state is
// authoritative, so renaming the marker commits the move.
const (
	copyMark  = atomicfile.CopyMark // the original on the disk is untouched and authoritative
	movedMark = "moved"             // the copy is authoritative; the original still has to be erased
)

// A moveSource identifies the old location of the agent's state directory well enough
// to find it after a reboot.
type moveSource struct {
	Disk   resource.DataDisk `json:"disk"`
	Within string            `json:"within"` // path of the state directory within the disk's file system
}

// A stateMove moves the agent's state from a mounted disk to the file system beneath
// the mount point, where the same path leads once the disk is unmounted. It holds a
// descriptor for each file system, since the path reaches only one at a time.
type stateMove struct {
	moveSource
	state string      // path of the state directory, as the agent uses it
	below int         // descriptor of the file system beneath the mount point
	old   int         // descriptor of the disk's file system
	lock  *flock.Lock // lock on the destination
}

// openMove opens the source and destination for moving the agent's state directory off
// the disk mounted at a path.
func openMove(state, at string) (*stateMove, error) {
	real, err := realPath(state)
	if err != nil {
		return nil, err
	}
	v := &stateMove{state: state}
	v.Disk.Path = at
	v.Within, _ = filepath.Rel(at, real) // after an error this is "", which is not local
	if !filepath.IsLocal(v.Within) {
		return nil, indirectStateError(state)
	}
	// A clone of a mount leaves out the mounts below it. The clone of the parent directory therefore shows what
	// the disk is hiding.
	const flags = unix.OPEN_TREE_CLONE | unix.OPEN_TREE_CLOEXEC
	if v.old, err = unix.OpenTree(unix.AT_FDCWD, at, flags); err != nil {
		return nil, safepath.WrapErrno("open the mount", at, err)
	}
	if v.below, err = unix.OpenTree(unix.AT_FDCWD, filepath.Dir(at), flags); err != nil {
		unix.Close(v.old)
		return nil, safepath.WrapErrno("open the file system below", at, err)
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

// indirectStateError says that the state directory cannot be moved, because its path reaches the disk indirectly.
func indirectStateError(state string) error {
	return fmt.Errorf("the agent's state (%s) reaches that disk through another mount or a symbolic link on it; "+
		"to release the disk, stop muster-host, move the directory, and start muster-host with --state NEW", state)
}

func (v *stateMove) close() {
	if v.lock != nil {
		v.lock.Close()
	}
	unix.Close(v.below)
	unix.Close(v.old)
}

// destination returns the directory that the agent's state moves to.
func (v *stateMove) destination() string {
	return inMount(v.below, filepath.Join(filepath.Base(v.Disk.Path), v.Within))
}

// inMount returns an absolute path for a file in a mounted file system. fd is an open descriptor of the
// mount, and path is relative to that mount. The result leads through /proc/self/fd, so it is valid only
// while fd stays open.
func inMount(fd int, path string) string { return fmt.Sprintf("/proc/self/fd/%d/%s", fd, path) }

// planMove checks that the agent's state can be moved off the disk mounted at a path,
// and prepares the move.
func (m *DataDisks) planMove(state, at string) (*stateMove, error) {
	const wouldRemount = "the agent's state (%s) is on this disk, and the next boot would mount the disk again and hide the moved state: "
	line, err := inFstab("/etc/fstab", at)
	if err != nil {
		return nil, err
	}
	if line != "" {
		return nil, fmt.Errorf(wouldRemount+"remove %q from /etc/fstab", state, line)
	}
	if file := mountUnit(unitDirs, at); file != "" {
		return nil, fmt.Errorf(wouldRemount+"remove or mask the unit %s, without stopping it", state, file)
	}
	mounts, err := m.mountsAt(at)
	if err != nil {
		return nil, err
	}
	current, _, err := m.mountedAt(at)
	if err != nil {
		return nil, err
	}
	// If a reboot interrupts the move, the agent must find and mount the original again. It can do that only for
	// a single mount of the whole file system, on a disk with an identity.
	if len(mounts) != 1 || mounts[0].Root != "/" || current[resource.FieldIdentity] == "" {
		return nil, indirectStateError(state)
	}
	v, err := openMove(state, at)
	if err != nil {
		return nil, err
	}
	v.Disk.ID = current[resource.FieldID]
	v.Disk.Identity = current[resource.FieldIdentity]
	v.Disk.Filesystem = current[resource.FieldFilesystem]
	if err := cmp.Or(m.checkNotEncrypted(filepath.Dir(at)), checkPersistent(v.below, v.old)); err != nil {
		v.close()
		return nil, fmt.Errorf("the agent's state (%s) is on this disk, and cannot be moved to the file system below %s: %w", state, at, err)
	}
	return v, nil
}

// MoveState moves the agent's state from the disk mounted at a path to the file system
// beneath it, unmounts the disk and erases the old copy. The state keeps its path. The
// state must not be open, and nothing else may use the disk. If the move is
// interrupted, RecoverState and EraseOldState clean up.
func (m *DataDisks) MoveState(state, at string) error {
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

// steps returns the steps of a move, in order. The move can be undone until commit has run.
func (v *stateMove) steps() []func() error {
	eraseOriginal := func() error { return v.erase(v.old, v.state) }
	return []func() error{v.markDestination, v.makeReadOnly, v.copyState, v.unmount, v.commit, eraseOriginal}
}

// lockMove locks dir, so that an agent that starts while the state directory is being
// moved does not treat the move as interrupted.
func lockMove(dir string) (*flock.Lock, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	l, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		err = errors.New("another muster-host is moving the agent's state; try again")
	}
	return l, err
}

// markDestination creates and locks the directory that the agent's state moves to, and puts the marker
// copyMark in it. It fails if the directory contains anything but an earlier partial copy.
func (v *stateMove) markDestination() (err error) {
	if err := os.MkdirAll(filepath.Dir(v.destination()), 0o755); err != nil {
		return err
	}
	if err := os.MkdirAll(v.destination(), 0o700); err != nil {
		return err
	}
	if v.lock, err = lockMove(v.destination()); err != nil {
		return err
	}
	entries, err := os.ReadDir(v.destination())
	if err != nil {
		return err
	}
	if len(entries) > 0 && !hasMark(v.destination(), copyMark) {
		return fmt.Errorf("the file system below %s already has files at %s; unmount the disk and move them away", v.Disk.Path, v.state)
	}
	if err := emptyDir(v.destination()); err != nil {
		return err
	}
	text, err := json.Marshal(v.moveSource)
	if err != nil {
		return err
	}
	// The marker is a symbolic link because a link is created atomically with its
	// content, and leaves no temporary file that could be mistaken for foreign data.
	mark := filepath.Join(v.destination(), copyMark)
	if err := os.RemoveAll(mark); err != nil {
		return err
	}
	if err := os.Symlink(string(text), mark); err != nil {
		return err
	}
	return syncFilesystem(v.destination())
}

// makeReadOnly makes the disk read-only, so that the state cannot change during the
// copy.
func (v *stateMove) makeReadOnly() error {
	err := unix.MountSetattr(unix.AT_FDCWD, v.Disk.Path, 0, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY})
	return explainUnmountError(v.Disk.Path, err)
}

func (v *stateMove) copyState() error {
	if err := copyTree(filepath.Join(v.Disk.Path, v.Within), v.destination()); err != nil {
		return err
	}
	return syncFilesystem(v.destination())
}

func (v *stateMove) unmount() error {
	return explainUnmountError(v.Disk.Path, unix.Unmount(v.Disk.Path, 0))
}

// commit makes the copy of the agent's state authoritative, provided that the state
// directory's path now leads to the copy.
func (v *stateMove) commit() error {
	if !hasMark(v.state, copyMark) {
		return indirectStateError(v.state)
	}
	return os.Rename(filepath.Join(v.destination(), copyMark), filepath.Join(v.destination(), movedMark))
}

// erase deletes the old copy of the agent's state after a move, so that the node's
// credential does not leave with the disk. The argument mount is a descriptor of the disk's file system.
// The argument state is the path of the state directory, which now leads to the new copy.
func (p moveSource) erase(mount int, state string) error {
	if err := atomicfile.SyncDir(state); err != nil { // make the commit durable first
		return err
	}
	if err := emptyDir(inMount(mount, p.Within)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return p.notErased(err)
	}
	return dropMark(state, movedMark)
}

func (p moveSource) notErased(cause error) error {
	return fmt.Errorf("the agent's state was moved off disk %s, but the old copy could not be erased (%w); "+
		"will retry while the disk is plugged in", p.Disk.Identity, cause)
}

// undo rolls back an uncommitted move of the agent's state. It leaves the move's marker in the destination. After
// a reboot the agent finds only that marker at its state path, and learns from it which disk to mount.
func (v *stateMove) undo() error {
	if v.lock == nil || !hasMark(v.destination(), copyMark) {
		return nil
	}
	at := v.Disk.Path
	if hasMark(filepath.Join(at, v.Within), copyMark) {
		// The path leads to the copy, so the disk is already unmounted. Mount it again.
		if err := attachMount(v.old, at); err != nil {
			return err
		}
	}
	if err := unix.MountSetattr(unix.AT_FDCWD, at, 0, &unix.MountAttr{Attr_clr: unix.MOUNT_ATTR_RDONLY}); err != nil {
		return safepath.WrapErrno("make writable", at, err)
	}
	return emptyDir(v.destination())
}

func attachMount(mount int, at string) error {
	return safepath.WrapErrno("mount", at, unix.MoveMount(mount, "", unix.AT_FDCWD, at, unix.MOVE_MOUNT_F_EMPTY_PATH))
}

// explainUnmountError explains an error from unmounting the disk at a path, or from making it read-only. It returns
// nil if err is nil.
func explainUnmountError(at string, err error) error {
	if errors.Is(err, unix.EBUSY) {
		return fmt.Errorf("%s is still in use; will retry", at)
	}
	return safepath.WrapErrno("unmount", at, err)
}
