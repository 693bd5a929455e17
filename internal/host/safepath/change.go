package safepath

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// Permissions holds the mode, owner and group of a declared path.
type Permissions struct {
	Mode     uint32
	UID, GID int
}

// SetAccess changes the owner and mode of name in the open directory dir, without following a
// symbolic link. flags are added to the flags for opening name, such as O_DIRECTORY.
func SetAccess(dir int, name string, flags int, a Permissions) error {
	fd, err := unix.Openat(dir, name, flags|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	return ExplainWrite(dir, name, SetAccessOf(fd, a))
}

// SetAccessOf sets the owner, group and mode of an open file.
func SetAccessOf(fd int, a Permissions) error {
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return err
	}
	// Avoid a chown that changes nothing, because even that drops the file's capabilities.
	if int(st.Uid) != a.UID || int(st.Gid) != a.GID {
		if err := unix.Fchown(fd, a.UID, a.GID); err != nil {
			return err
		}
	}
	return unix.Fchmod(fd, a.Mode)
}

// RenameInDir renames a file within a directory. flags is 0 or RENAME_NOREPLACE. On a file system
// that lacks RENAME_NOREPLACE, it checks that the target does not exist, and then renames.
func RenameInDir(dir int, from, to string, flags uint) error {
	err := unix.Renameat2(dir, from, dir, to, flags)
	if flags != 0 && (errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOSYS)) {
		var st unix.Stat_t
		if err := unix.Fstatat(dir, to, &st, unix.AT_SYMLINK_NOFOLLOW); err == nil {
			return unix.EEXIST
		}
		err = unix.Renameat(dir, from, dir, to)
	}
	return err
}

// ExplainWrite adds the likely cause to an "operation not permitted" or "busy" error.
func ExplainWrite(dir int, name string, err error) error {
	if errors.Is(err, unix.EBUSY) {
		var st unix.Statx_t
		if unix.Statx(dir, name, unix.AT_SYMLINK_NOFOLLOW, 0, &st) == nil && st.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0 {
			return fmt.Errorf("it is a mount point (unmount it, or declare the source that findmnt shows): %w", err)
		}
	}
	if !errors.Is(err, unix.EPERM) {
		return err
	}
	for what, at := range map[string]string{"the file": name, "its directory": "."} {
		var st unix.Statx_t
		const protected = unix.STATX_ATTR_IMMUTABLE | unix.STATX_ATTR_APPEND
		if unix.Statx(dir, at, unix.AT_SYMLINK_NOFOLLOW, 0, &st) == nil && st.Attributes&protected != 0 {
			return fmt.Errorf("%s is marked immutable or append-only (check with lsattr, clear with chattr -i -a): %w", what, err)
		}
	}
	return err
}
