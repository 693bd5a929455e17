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

// LockHolder describes the process for which IsRunning is true, or returns "" if there is none.
func (p *Driver) LockHolder() string {
	if !p.IsRunning() {
		return ""
	}
	m, _ := p.findManager() // IsRunning has found it
	return p.describeLock(m)
}

func (p *Driver) describeLock(m *manager) string {
	return "the package manager's lock, held by " + lockHolder(p.root, m.locks)
}

// noteLocked is called whenever the driver finds the package manager locked and is going to wait.
func (p *Driver) noteLocked(m *manager) {
	// The lock may be held by the agent's own background refresh, which must give way.
	if cancel := cancelBackground.Load(); cancel != nil && p.background == nil {
		(*cancel)()
	}
	p.supervisor.waitFor(p.describeLock(m))
}

// lockingProcess reports whether another process holds a fcntl lock on f, and returns that process's ID.
func lockingProcess(f *os.File) (pid int, isLocked bool) {
	lock := unix.Flock_t{Type: unix.F_WRLCK}
	if err := unix.FcntlFlock(f.Fd(), unix.F_GETLK, &lock); err != nil {
		return 0, false
	}
	return int(lock.Pid), lock.Type != unix.F_UNLCK
}
