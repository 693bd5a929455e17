package files

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"

	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/safepath"
)

// checkAttachedStorage returns an error if replacing the directory with the newly unpacked one, next, would
// cut a program off from data that an operator keeps elsewhere and has mounted or linked into the directory.
func (d *archiveDir) checkAttachedStorage(next *os.Root) error {
	if !d.hasDir(d.name) {
		return nil
	}
	mounts, err := d.mountsIn(d.name)
	if err != nil {
		return err
	}
	for _, mount := range mounts {
		if mount != "/" { // exchange refuses a directory that is itself a mount point
			return fmt.Errorf("the file system at %s would be moved away with the old directory; mount it elsewhere, and link to it",
				path.Join(d.full, mount))
		}
	}
	return d.inRoot(d.name, func(existing *os.Root) error {
		return walkBelow(next, func(name string, entry fs.DirEntry) error {
			if !entry.IsDir() {
				return nil
			}
			if _, err := existing.Readlink(name); err != nil {
				return nil // no link is in the way
			}
			// A link that an earlier version of the archive has brought never leads out of the directory.
			_, err := existing.Stat(name)
			if err == nil || safepath.IsNotExist(err) {
				return nil
			}
			return fmt.Errorf("its directory %.200q would replace a link that leads out of %s; "+
				"remove the link, or use an archive without that directory", name, d.full)
		})
	})
}

// mountsIn returns the mount points at or below the named subdirectory of d.parent. Each is relative to
// that directory, begins and ends with a slash, and keeps the escapes of the kernel's mount table.
func (d *archiveDir) mountsIn(name string) (inside []string, err error) {
	mounts, err := hardware.ReadMounts(os.DirFS("/proc"))
	if err != nil {
		return nil, err
	}
	dir := hardware.EscapeMount(safepath.ResolveParents(d.sibling(name)))
	for _, m := range mounts {
		if strings.HasPrefix(m.Path+"/", dir+"/") {
			inside = append(inside, strings.TrimPrefix(m.Path, dir)+"/")
		}
	}
	return inside, nil
}

// isOnMount reports whether an unpacked file's name leads to one of the mounts that mountsIn has returned.
func isOnMount(name string, mounts []string) bool {
	return slices.ContainsFunc(mounts, func(mount string) bool {
		return strings.HasPrefix("/"+hardware.EscapeMount(name)+"/", mount)
	})
}
