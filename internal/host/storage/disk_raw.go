package storage

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/ondisk"
)

// A disk for Ceph's BlueStore has no file system to mount. Instead the agent mounts a small tmpfs at the declared
// path, names the disk as the source of that mount, and creates a device file for the disk in it. The disk then
// behaves like any other: it counts as in use, and cannot be unmounted while Ceph's OSD has it open. The device
// file also vanishes at a reboot, after which its device number could belong to another disk.
const (
	deviceFile = "block"
	idFile     = "id" // holds the disk's ID; it is written last, and so shows that the mount is complete
)

// holdsDevice reports whether a mount is the tmpfs that stands for a BlueStore disk.
func holdsDevice(mount hardware.Mount) bool {
	return mount.Filesystem == "tmpfs" && strings.HasPrefix(mount.Source, "/")
}

// labelDevice writes a BlueStore label to a blank disk, which marks the disk as belonging to the Ceph OSD with
// this UUID. Ceph keeps the label's text when it formats the disk.
func labelDevice(id string, device *os.File) error {
	// Reopen the device for writing through its descriptor, because its path could now name another disk.
	f, err := os.OpenFile(fmt.Sprintf("/proc/self/fd/%d", device.Fd()), os.O_WRONLY|unix.O_EXCL, 0)
	if err != nil {
		return fmt.Errorf("opening %s for writing: %w", device.Name(), err)
	}
	// Write a whole block, because a new encrypted volume would have random bytes after the label.
	block := make([]byte, 4096)
	copy(block, ondisk.BlueStoreLabel(id))
	_, err = f.Write(block)
	return errors.Join(err, f.Close())
}

// mountDevice mounts the tmpfs for a BlueStore disk, and creates a device file for the disk in it. The argument
// device is the disk's path, and target is a path in /proc/self/fd that leads to the declared mount point.
func mountDevice(want *resource.DataDisk, device, target string) error {
	var st unix.Stat_t
	if err := unix.Stat(device, &st); err != nil {
		return err
	}
	if err := unix.Mount(device, target, "tmpfs", unix.MS_NOSUID|unix.MS_NOEXEC, "size=64k,mode=0755"); err != nil {
		return err
	}
	if err := unix.Mknod(filepath.Join(want.Path, deviceFile), unix.S_IFBLK|0o600, int(st.Rdev)); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(want.Path, idFile), []byte(want.ID), 0o644)
}

// providesDevice reports whether the tmpfs at the given path is complete, and was made for the given open
// device and disk ID. The mount's source alone cannot show that, because another disk may have taken the
// device name of a disk that was pulled.
func providesDevice(at, id string, device *os.File) bool {
	var provided, actual unix.Stat_t
	mountedID, err := os.ReadFile(filepath.Join(at, idFile))
	err = errors.Join(err, unix.Lstat(filepath.Join(at, deviceFile), &provided), unix.Fstat(int(device.Fd()), &actual))
	return err == nil && string(mountedID) == id && provided.Rdev == actual.Rdev
}
