package files

import (
	"fmt"
	"io/fs"
	"os"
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
	mounts, err := hardware.ReadMounts(os.DirFS("/proc"))
	if err != nil {
		return err
	}
	prefix := hardware.EscapeMount(safepath.ResolveParents(d.full)) + "/"
	for _, m := range mounts {
		if strings.HasPrefix(m.Path, prefix) {
			return fmt.Errorf("the file system at %s would be moved away with the old directory; mount it elsewhere, and link to it", m.Path)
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
