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

func (l *pendingSyncs) addName(full string)     { l.add(path.Dir(full), unix.O_DIRECTORY) }
func (l *pendingSyncs) addMetadata(full string) { l.add(full, unix.O_NOFOLLOW) }

// AddUnitLinks makes the next Sync include the symbolic links that enable systemd services.
func (p *Driver) AddUnitLinks() { p.pending.add(systemd.UnitDir, unix.O_DIRECTORY) }

// ignoredSyncErrors are the errors for a path that is gone or has changed type, a path that this
// user cannot open, and a file system without fsync.
var ignoredSyncErrors = []error{unix.ENOENT, unix.ENOTDIR, unix.ELOOP, unix.EACCES, unix.EINVAL, unix.ENOSYS}

// Sync makes the recorded changes durable. It skips paths that are gone or have changed
// type. Unlike the other methods, it may be called while a change is under way.
func (p *Driver) Sync() error {
	p.pending.mu.Lock()
	defer p.pending.mu.Unlock()
	if _, ok := p.pending.flags[systemd.UnitDir]; ok {
		// The links that enable services are in these subdirectories.
		for _, pattern := range []string{"*.wants", "*.requires"} {
			dirs, _ := filepath.Glob(path.Join(systemd.UnitDir, pattern))
			for _, dir := range dirs {
				p.pending.flags[dir] = unix.O_DIRECTORY
			}
		}
	}
	for full, flags := range p.pending.flags {
		fd, err := unix.Open(full, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY|unix.O_CLOEXEC|flags, 0)
		if err == nil {
			err = unix.Fsync(fd)
			unix.Close(fd)
		}
		if err != nil && !slices.Contains(ignoredSyncErrors, err) {
			return safepath.WrapErrno("sync", full, err)
		}
		delete(p.pending.flags, full)
	}
	return nil
}

// syncAndClose syncs f, closes it even if that fails, and returns the first error.
func syncAndClose(f *os.File) error {
	syncErr := f.Sync()
	closeErr := f.Close()
	return cmp.Or(syncErr, closeErr)
}
