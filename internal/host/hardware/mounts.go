package hardware

import (
	"cmp"
	"fmt"
	"io/fs"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Mount is one line of the kernel's mount table (proc_pid_mountinfo(5)). Its paths keep the table's
// escapes, such as \040 for a space.
type Mount struct {
	Device, Root, Path, Filesystem, Source string
	Options                                string // of the file system, not of this mount of it
}

// EscapeMount escapes a path as the kernel's mount tables do.
func EscapeMount(path string) string {
	return strings.NewReplacer(" ", `\040`, "\t", `\011`, "\n", `\012`, `\`, `\134`).Replace(path)
}

// ReadMounts returns the mount table. Of two mounts at one path, the later hides the earlier.
func ReadMounts(proc fs.FS) (all []Mount, err error) {
	text, err := fs.ReadFile(proc, "self/mountinfo")
	for line := range strings.Lines(string(text)) {
		f := strings.Fields(line)
		// A variable number of optional fields ends with "-". The file system's type and source follow.
		if i := slices.Index(f, "-"); i >= 5 && i+2 < len(f) {
			options := strings.Join(f[i+3:], ",")
			all = append(all, Mount{Device: f[2], Root: f[3], Path: f[4], Filesystem: f[i+1], Source: f[i+2], Options: options})
		}
	}
	return all, err
}

// BootMounts returns the disks that hold the root and boot file systems. It opens no disk.
func (m *System) BootMounts() (all []api.MountedDisks) {
	// After an error the result lacks "/", and the control plane reports that it could not check that disk.
	disks, _ := ReadDisks(m.Sys, m.Proc, m.Dev)
	mounts, _ := ReadMounts(m.Proc)
	for _, point := range []string{"/", "/boot", "/boot/efi"} {
		mounted := api.MountedDisks{Path: point}
		names := disksBelow(m.Sys, mountedDevice(m.Sys, mounts, point))
		mounted.OnArray = firstArray(m.Sys, names) != ""
		for _, d := range disks {
			if slices.Contains(names, path.Base(d.Path)) {
				d.Contents = nil
				mounted.Disks = append(mounted.Disks, d)
			}
		}
		if len(mounted.Disks) > 0 {
			all = append(all, mounted)
		}
	}
	return all
}

// RootArray returns the kernel's name of the MD array that holds the root file system, or "" if there is none.
// The file system may be on a partition of the array, or on a logical volume there.
func RootArray(sys, proc fs.FS) (string, error) {
	mounts, err := ReadMounts(proc)
	if err != nil {
		return "", fmt.Errorf("finding the root file system: %w", err)
	}
	return firstArray(sys, disksBelow(sys, mountedDevice(sys, mounts, "/"))), nil
}

// firstArray returns the first of the named block devices that is an MD array, or "".
func firstArray(sys fs.FS, names []string) string {
	for _, name := range names {
		if Exists(sys, path.Join("class/block", name, "md")) {
			return name
		}
	}
	return ""
}

// mountedDevice returns the kernel's name of the block device at a mount point, or "".
func mountedDevice(sys fs.FS, mounts []Mount, point string) (name string) {
	for _, m := range mounts {
		if m.Path != point {
			continue
		}
		target, err := fs.ReadLink(sys, "dev/block/"+m.Device)
		if err != nil { // btrfs reports a device number that belongs to no block device
			resolved, _ := filepath.EvalSymlinks(m.Source)
			target = cmp.Or(resolved, m.Source)
		}
		name = target[strings.LastIndex(target, "/")+1:]
	}
	return name
}

// disksBelow returns the kernel's names of a block device and of all devices that it is built on, as a
// logical volume or an array is. A partition is replaced by the disk that holds it.
func disksBelow(sys fs.FS, device string) (names []string) {
	target, err := fs.ReadLink(sys, "class/block/"+device)
	if err != nil {
		return nil
	}
	if Exists(sys, path.Join("class/block", device, "partition")) {
		return disksBelow(sys, path.Base(path.Dir(target)))
	}
	lower, _ := fs.ReadDir(sys, path.Join("class/block", device, "slaves"))
	for _, l := range lower {
		names = append(names, disksBelow(sys, l.Name())...)
	}
	return append(names, device)
}
