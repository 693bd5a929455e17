package linux

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
)

// RecoverState sees to it that the state's path leads to the state that counts, and that
// it can be written to, after a move that was cut short. When it fails, the host must not
// go by what is there.
func (m *Machine) RecoverState(state string) error {
	if hasMark(state, copyMark) {
		if err := m.mountAgain(state); err != nil {
			return fmt.Errorf("%s is an unfinished copy of the host's state, and the disk with the whole one cannot be mounted (%w): plug it in; if it is lost, empty that directory and enrol this machine again", state, err)
		}
	}
	v := m.hiddenMove(state)
	if v == nil {
		return nil
	}
	defer v.close()
	var err error
	if v.lock, err = lockMove(v.to()); err != nil {
		return err
	}
	if hasMark(v.to(), movedMark) {
		return fmt.Errorf("the host's state (%s) was moved to the file system below %s, and what is mounted there hides it: unmount that", state, v.Disk.Path)
	}
	return v.undo()
}

// hiddenMove is the move whose mark is under the mount that the state is on, or nil. Where
// nobody can look, nothing was moved to.
func (m *Machine) hiddenMove(state string) *stateMove {
	at, err := realPath(state)
	for ; err == nil && at != "/"; at = filepath.Dir(at) {
		if mounts, _ := m.mounts(at); len(mounts) == 0 {
			continue
		}
		v, err := openMove(state, at)
		if err != nil {
			return nil
		}
		for _, mark := range []string{copyMark, movedMark} {
			if p, err := readMark(v.to(), mark); err == nil && p.Disk.Path == at {
				return v
			}
		}
		v.close()
		break
	}
	return nil
}

func readMark(dir, mark string) (p oldPlace, err error) {
	text, err := os.Readlink(filepath.Join(dir, mark))
	if err == nil {
		err = json.Unmarshal([]byte(text), &p)
	}
	return p, err
}

// mountAgain mounts the disk that an unfinished copy is from where it was.
func (m *Machine) mountAgain(state string) error {
	lock, err := lockMove(state)
	if err != nil {
		return err
	}
	defer lock.Close()
	p, err := readMark(state, copyMark)
	if err != nil {
		return err
	}
	mount, err := m.mountAside(p.Disk)
	if err != nil {
		return fmt.Errorf("disk %s: %w", p.Disk.Identity, err)
	}
	defer unix.Close(mount)
	return attach(mount, p.Disk.Path)
}

// EraseOldState erases what a move has left of the state on the disk that was mounted at a
// path. A disk that is gone is given up, and that is said once: by the time that it
// returns, what is on it may be somebody else's.
func (m *Machine) EraseOldState(state string) (at string, err error) {
	if !hasMark(state, movedMark) {
		return "", nil
	}
	p, err := readMark(state, movedMark)
	if err != nil {
		return "", err
	}
	mount, err := m.mountAside(p.Disk)
	switch {
	case errors.Is(err, errUnplugged), errors.Is(err, errOtherFilesystem):
		err = fmt.Errorf("this node's credential may be left on disk %s (%w): give the node another (muster node rekey)", p.Disk.Identity, err)
		return p.Disk.Path, errors.Join(err, dropMark(state, movedMark))
	case err != nil:
		return p.Disk.Path, p.notErased(err)
	}
	defer unix.Close(mount)
	return p.Disk.Path, p.erase(mount, state)
}

var errOtherFilesystem = errors.New("it does not carry the file system that it did")

// mountAside mounts a disk where no path leads, until the descriptor is closed.
func (m *Machine) mountAside(want resource.DataDisk) (int, error) {
	d, err := m.findDisk(want.Identity)
	if err != nil {
		return -1, err
	}
	f, err := os.Open(d.Path) // which holds its name
	if err != nil {
		return -1, err
	}
	defer f.Close()
	if err := m.still(d)(f); err != nil {
		return -1, err
	}
	if _, id, err := superblock(f); err != nil || id != want.ID {
		return -1, cmp.Or(err, errOtherFilesystem)
	}
	config, err := unix.Fsopen(want.Filesystem, unix.FSOPEN_CLOEXEC)
	if err != nil {
		return -1, wrap("mount", d.Path, err)
	}
	defer unix.Close(config)
	err = unix.FsconfigSetString(config, "source", d.Path)
	if err == nil && want.Filesystem == "btrfs" { // and not another that is the default
		err = unix.FsconfigSetString(config, "subvol", "/")
	}
	if err == nil {
		err = unix.FsconfigCreate(config)
	}
	if err != nil {
		return -1, wrap("mount", d.Path, err)
	}
	mount, err := unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, unix.MOUNT_ATTR_NOATIME|unix.MOUNT_ATTR_NODEV|unix.MOUNT_ATTR_NOSUID)
	return mount, wrap("mount", d.Path, err)
}
