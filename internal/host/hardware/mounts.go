package hardware

import (
	"io/fs"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/api"
)

// BootMounts returns the disks that hold the root and boot file systems. It opens no disk.
func (m *System) BootMounts() (all []api.MountedDisks) {
	disks, _ := ReadDisks(m.Sys, m.Proc, m.Dev) // the control plane reports a missing root as unchecked
	mountinfo, _ := fs.ReadFile(m.Proc, "self/mountinfo")
	for _, point := range []string{"/", "/boot", "/boot/efi"} {
		mounted := api.MountedDisks{Path: point}
		names := disksBelow(m.Sys, mountedDevice(m.Sys, string(mountinfo), point))
		for _, d := range disks {
			if d.Contents = nil; slices.Contains(names, path.Base(d.Path)) {
				mounted.Disks = append(mounted.Disks, d)
			}
		}
		if len(mounted.Disks) > 0 {
			all = append(all, mounted)
		}
	}
	return all
}

// mountedDevice returns the kernel's name of the block device at a mount point, or "".
func mountedDevice(sys fs.FS, mountinfo, point string) (name string) {
	for line := range strings.Lines(mountinfo) {
		f := strings.Fields(line)
		i := slices.Index(f, "-")
		if i < 5 || i+2 >= len(f) || f[4] != point {
			continue
		}
		target, err := fs.ReadLink(sys, "dev/block/"+f[2])
		if err != nil { // btrfs has device numbers of its own
			target, _ = filepath.EvalSymlinks(f[i+2])
		}
		name = target[strings.LastIndex(target, "/")+1:]
	}
	return name
}

// disksBelow returns the names of the disks that hold a partition, a logical volume or an array.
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
