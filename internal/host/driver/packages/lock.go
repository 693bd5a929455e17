package packages

import (
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"
)

// IsRunning reports whether another process holds one of the package manager's locks.
func (p *Driver) IsRunning() bool {
	m, err := p.findManager()
	if err != nil {
		return false
	}
	return slices.ContainsFunc(m.locks, func(name string) bool {
		f, err := os.Open(filepath.Join(p.root, name))
		if err != nil {
			return false
		}
		defer f.Close()
		_, isLocked := lockingProcess(f)
		return isLocked
	})
}

// lockingProcess reports whether another process holds a fcntl lock on f, and returns that process's ID.
func lockingProcess(f *os.File) (pid int, isLocked bool) {
	lock := unix.Flock_t{Type: unix.F_WRLCK}
	if err := unix.FcntlFlock(f.Fd(), unix.F_GETLK, &lock); err != nil {
		return 0, false
	}
	return int(lock.Pid), lock.Type != unix.F_UNLCK
}
