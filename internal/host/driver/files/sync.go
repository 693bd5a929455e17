package files

import (
	"errors"
	"path"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/safepath"
)

// pendingSyncs maps each path with changes that are not yet durable to the flags for
// opening it to sync. A new or removed name needs a sync of the parent directory; a
// change of owner or mode needs a sync of the file itself.
type pendingSyncs map[string]int

func (l pendingSyncs) addName(full string)     { l[path.Dir(full)] = unix.O_DIRECTORY }
func (l pendingSyncs) addMetadata(full string) { l[full] = unix.O_NOFOLLOW }

// AddUnitLinks makes the next Sync include the links that enable services.
func (p *Driver) AddUnitLinks() { p.pending[systemd.UnitDir] = unix.O_DIRECTORY }

// ignoredSyncErrors are the errors for a path that has changed type, a path that this
// user cannot open, and a file system without fsync.
var ignoredSyncErrors = []unix.Errno{unix.ELOOP, unix.EACCES, unix.EINVAL, unix.ENOSYS}

// Sync makes the recorded changes durable. It skips paths that are gone or have changed
// type.
func (p *Driver) Sync() error {
	l := p.pending
	if _, units := l[systemd.UnitDir]; units {
		for _, pattern := range []string{"*.wants", "*.requires"} {
			dirs, _ := filepath.Glob(path.Join(systemd.UnitDir, pattern))
			for _, dir := range dirs {
				l[dir] = unix.O_DIRECTORY
			}
		}
	}
	for full, how := range l {
		fd, err := unix.Open(full, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY|unix.O_CLOEXEC|how, 0)
		if err == nil {
			err = unix.Fsync(fd)
			unix.Close(fd)
		}
		if err != nil && !safepath.IsNotExist(err) && !slices.ContainsFunc(ignoredSyncErrors, func(e unix.Errno) bool { return errors.Is(err, e) }) {
			return safepath.WrapErrno("sync", full, err)
		}
		delete(l, full)
	}
	return nil
}
