package storage

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/ondisk"
)

// RecoverState cleans up after an interrupted move of the agent's state directory off a data disk, so
// that the given path leads to the authoritative copy and is writable. If it fails, the agent
// must not use the directory.
func (m *DataDisks) RecoverState(state string) error {
	// copyMark marks an unfinished copy, and movedMark a finished copy that has replaced the original.
	if hasMark(state, copyMark) {
		if err := m.remountSource(state); err != nil {
			return fmt.Errorf("%s is an unfinished copy of the agent's state, and the disk with the original cannot be mounted (%w); "+
				"plug the disk in or, if it is lost, empty that directory and enroll this machine again", state, err)
		}
	}
	v := m.hiddenMove(state)
	if v == nil {
		return nil
	}
	defer v.close()
	var err error
	if v.lock, err = lockMove(v.destination()); err != nil {
		return err
	}
	if hasMark(v.destination(), movedMark) {
		return fmt.Errorf("the agent's state (%s) was moved to the file system below %s, but a mount there hides it; unmount it",
			state, v.Disk.Path)
	}
	return v.undo()
}

// hiddenMove returns an unfinished move of the agent's state directory off a disk that is still mounted, or
// nil. A move copies the directory to the same path in the file system beneath the mount point, so the mount
// hides the copy and the marker file in it. hiddenMove ignores errors, because a location that cannot be
// opened cannot have been the destination of a move either.
func (m *DataDisks) hiddenMove(state string) *stateMove {
	at, err := realPath(state)
	if err != nil {
		return nil
	}
	// Only the nearest mount point above the state directory matters.
	for ; at != "/"; at = filepath.Dir(at) {
		if mounts, _ := m.mountsAt(at); len(mounts) == 0 {
			continue
		}
		v, err := openMove(state, at)
		if err != nil {
			return nil
		}
		for _, mark := range []string{copyMark, movedMark} {
			if p, err := readMark(v.destination(), mark); err == nil && p.Disk.Path == at {
				return v
			}
		}
		v.close()
		break
	}
	return nil
}

// readMark reads the marker of a move, which is a symbolic link in dir whose target is a moveSource in JSON.
func readMark(dir, mark string) (p moveSource, err error) {
	text, err := os.Readlink(filepath.Join(dir, mark))
	if err != nil {
		return p, err
	}
	err = json.Unmarshal([]byte(text), &p)
	return p, err
}

// remountSource mounts the disk that holds the original of the agent's state at its
// former path, after a copy was interrupted.
func (m *DataDisks) remountSource(state string) error {
	lock, err := lockMove(state)
	if err != nil {
		return err
	}
	defer lock.Close()
	p, err := readMark(state, copyMark)
	if err != nil {
		return err
	}
	mount, err := m.mountDetached(p.Disk)
	if err != nil {
		return fmt.Errorf("disk %s: %w", p.Disk.Identity, err)
	}
	defer unix.Close(mount)
	return attachMount(mount, p.Disk.Path)
}

// EraseOldState erases the old copy of the agent's state that a move left on a disk,
// and returns the disk's former mount point. If the disk is unplugged or reformatted, it returns an
// error once and never tries again, because a disk that comes back may hold someone else's data.
func (m *DataDisks) EraseOldState(state string) (at string, err error) {
	if !hasMark(state, movedMark) {
		return "", nil
	}
	p, err := readMark(state, movedMark)
	if err != nil {
		return "", err
	}
	mount, err := m.mountDetached(p.Disk)
	switch {
	case errors.Is(err, errUnplugged), errors.Is(err, errOtherFilesystem):
		err = fmt.Errorf("this node's credential may remain on disk %s (%w); "+
			"replace the credential with muster machine credential rekey", p.Disk.Identity, err)
		return p.Disk.Path, errors.Join(err, dropMark(state, movedMark))
	case err != nil:
		return p.Disk.Path, p.notErased(err)
	}
	defer unix.Close(mount)
	return p.Disk.Path, p.erase(mount, state)
}

var errOtherFilesystem = errors.New("the disk now has a different file system")

// mountDetached mounts a disk without attaching it to any path. The mount lasts until
// the returned descriptor is closed.
func (m *DataDisks) mountDetached(want resource.DataDisk) (int, error) {
	d, err := findDisk(m.System, want.Identity, want.ID)
	if err != nil {
		return -1, err
	}
	f, err := os.Open(d.Path) // while the device is open, the kernel cannot give its name to another disk
	if err != nil {
		return -1, err
	}
	defer f.Close()
	if err := m.CheckOpenDisk(d, f); err != nil {
		return -1, err
	}
	_, id, err := ondisk.ReadSuperblock(f)
	if err != nil {
		return -1, err
	}
	if id != want.ID {
		return -1, errOtherFilesystem
	}
	mount, err := createMount(d.Path, want.Filesystem)
	return mount, safepath.WrapErrno("mount", d.Path, err)
}

// createMount returns a descriptor of a new mount of device that is not attached to any path. See fsmount(2).
func createMount(device, filesystem string) (int, error) {
	config, err := unix.Fsopen(filesystem, unix.FSOPEN_CLOEXEC)
	if err != nil {
		return -1, err
	}
	defer unix.Close(config)
	if err := unix.FsconfigSetString(config, "source", device); err != nil {
		return -1, err
	}
	if filesystem == "btrfs" {
		// Mount the top level, even if someone has made another subvolume the default.
		if err := unix.FsconfigSetString(config, "subvol", "/"); err != nil {
			return -1, err
		}
	}
	if err := unix.FsconfigCreate(config); err != nil {
		return -1, err
	}
	return unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, unix.MOUNT_ATTR_NOATIME|unix.MOUNT_ATTR_NODEV|unix.MOUNT_ATTR_NOSUID)
}
