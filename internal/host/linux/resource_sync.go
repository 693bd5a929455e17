package linux

import (
	"errors"
	"path"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"
)

// pendingSyncs maps each path with changes that are not yet durable to the flags for
// opening it to sync. A new or removed name needs a sync of the parent directory; a
// change of owner or mode needs a sync of the file itself.
type pendingSyncs map[string]int

func (l pendingSyncs) addName(full string)     { l[path.Dir(full)] = unix.O_DIRECTORY }
func (l pendingSyncs) addMetadata(full string) { l[full] = unix.O_NOFOLLOW }

// addUnitLinks records the directories that hold the links that enable services.
func (l pendingSyncs) addUnitLinks() { l[unitDir] = unix.O_DIRECTORY }

const unitDir = "/etc/systemd/system"

// ignoredSyncErrors are the errors for a path that has changed type, a path that this
// user cannot open, and a file system without fsync.
var ignoredSyncErrors = []unix.Errno{unix.ELOOP, unix.EACCES, unix.EINVAL, unix.ENOSYS}

// sync makes the recorded changes durable. It skips paths that are gone or have changed
// type.
func (l pendingSyncs) sync() error {
	if _, units := l[unitDir]; units {
		for _, pattern := range []string{"*.wants", "*.requires"} {
			dirs, _ := filepath.Glob(path.Join(unitDir, pattern))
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
		if err != nil && !isNotExist(err) && !slices.ContainsFunc(ignoredSyncErrors, func(e unix.Errno) bool { return errors.Is(err, e) }) {
			return wrapErrno("sync", full, err)
		}
		delete(l, full)
	}
	return nil
}

// Sync makes changes to names, owners and modes durable. File contents are synced when
// written, and package managers and container runtimes sync their own changes. It also
// makes systemd load changed unit files, before the ledger records them as applied.
func (m *Resources) Sync() error {
	m.services.loadChangedUnits()
	return m.paths.pending.sync()
}
