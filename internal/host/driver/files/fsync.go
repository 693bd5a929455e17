package files

import (
	"cmp"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/safepath"
)

// pendingSyncs maps each path with changes that are not yet durable to the flags for
// opening it to sync. A new or removed name needs a sync of the parent directory; a
// change of owner or mode needs a sync of the file itself.
type pendingSyncs struct {
	mu    sync.Mutex
	flags map[string]int
}

func (l *pendingSyncs) add(full string, flags int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.flags == nil {
		l.flags = map[string]int{}
	}
	l.flags[full] = flags
}

func (p *Driver) syncNameLater(full string)     { p.syncLater(path.Dir(full), unix.O_DIRECTORY) }
func (p *Driver) syncMetadataLater(full string) { p.syncLater(full, unix.O_NOFOLLOW) }

// syncLater records a change of a path. The agent's main loop calls Sync, and must not wait for a data disk or a
// share that hangs. So Sync gets only the paths on the file systems without which the agent cannot work anyway.
func (p *Driver) syncLater(full string, flags int) {
	if isOnFilesystemOf(full, "/", path.Dir(p.originals)) {
		p.pending.add(full, flags)
	} else {
		p.elsewhere.add(full, flags)
	}
}

// isOnFilesystemOf reports whether a path is on the same file system as one of dirs.
func isOnFilesystemOf(full string, dirs ...string) bool {
	var own, other unix.Stat_t
	if err := unix.Stat(full, &own); err != nil {
		return false
	}
	return slices.ContainsFunc(dirs, func(dir string) bool { return unix.Stat(dir, &other) == nil && other.Dev == own.Dev })
}

// AddUnitLinks makes the next Sync include the symbolic links that enable systemd services.
func (p *Driver) AddUnitLinks() { p.pending.add(systemd.UnitDir, unix.O_DIRECTORY) }

// ignoredSyncErrors are the errors for a path that is gone or has changed type, a path that this
// user cannot open, and a file system without fsync.
var ignoredSyncErrors = []error{unix.ENOENT, unix.ENOTDIR, unix.ELOOP, unix.EACCES, unix.EINVAL, unix.ENOSYS}

// Sync makes the changes durable that are on the root file system, or on that of the agent's state. Unlike the
// other methods, it may be called while a change is under way.
func (p *Driver) Sync() error { return p.pending.sync() }

// SyncElsewhere makes the changes on all other file systems durable. It must follow each change.
func (p *Driver) SyncElsewhere() error {
	defer clear(p.elsewhere.flags) // an error concerns this change, and must not fail the next one
	return p.elsewhere.sync()
}

// sync syncs and forgets the paths. It skips those that are gone or have changed type.
func (l *pendingSyncs) sync() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := l.flags[systemd.UnitDir]; ok {
		// The links that enable services are in these subdirectories.
		for _, pattern := range []string{"*.wants", "*.requires"} {
			dirs, _ := filepath.Glob(path.Join(systemd.UnitDir, pattern))
			for _, dir := range dirs {
				l.flags[dir] = unix.O_DIRECTORY
			}
		}
	}
	for full, flags := range l.flags {
		fd, err := unix.Open(full, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY|unix.O_CLOEXEC|flags, 0)
		if err == nil {
			err = unix.Fsync(fd)
			unix.Close(fd)
		}
		if err != nil && !slices.Contains(ignoredSyncErrors, err) {
			return safepath.WrapErrno("sync", full, err)
		}
		delete(l.flags, full)
	}
	return nil
}

// syncAndClose syncs f, closes it even if that fails, and returns the first error.
func syncAndClose(f *os.File) error {
	syncErr := f.Sync()
	closeErr := f.Close()
	return cmp.Or(syncErr, closeErr)
}
