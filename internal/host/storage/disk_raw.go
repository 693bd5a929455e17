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

// A BlueStore disk has nothing to mount. Its path gets a tmpfs with a device file instead, and the
// disk as the source. So it is treated like any other: it counts as in use, cannot be unmounted
// while the OSD has it open, and leaves no path to another disk after a reboot.
const (
	deviceFile = "block"
	idFile     = "id" // written last
)

func holdsDevice(on hardware.Mount) bool {
	return on.Filesystem == "tmpfs" && strings.HasPrefix(on.Source, "/")
}

// labelDevice marks a blank disk as that of the OSD with this UUID. Ceph keeps the text when it
// formats the disk.
func labelDevice(id string, device *os.File) error {
	f, err := os.OpenFile(fmt.Sprintf("/proc/self/fd/%d", device.Fd()), os.O_WRONLY|unix.O_EXCL, 0)
	if err != nil {
		return fmt.Errorf("opening %s for writing: %w", device.Name(), err)
	}
	block := make([]byte, 4096) // a new encrypted volume does not read as zeros
	copy(block, ondisk.BlueStoreLabel(id))
	_, err = f.Write(block)
	return errors.Join(err, f.Close())
}

// mountDevice provides device at the declared path, which target refers to.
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

// providesDevice reports whether the mount at a path is complete, and was made for this open device
// with this ID. Another disk may have taken the name of one that was pulled.
func providesDevice(at, id string, device *os.File) bool {
	var provided, actual unix.Stat_t
	mountedID, err := os.ReadFile(filepath.Join(at, idFile))
	err = errors.Join(err, unix.Lstat(filepath.Join(at, deviceFile), &provided), unix.Fstat(int(device.Fd()), &actual))
	return err == nil && string(mountedID) == id && provided.Rdev == actual.Rdev
}
