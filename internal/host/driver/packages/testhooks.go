package packages

import "time"

// NewForTest returns a driver for the named package manager, whose database is below root. The
// manager runs with the additional environment variables, and wait limits the wait for its lock.
func NewForTest(name, root string, environment []string, wait time.Duration) *Driver {
	return &Driver{name: name, root: root, environment: environment, wait: wait}
}

// InstalledForTest returns the versions of all installed packages by name, bypassing the cache.
func (p *Driver) InstalledForTest() (map[string]string, error) {
	return managers[p.name].list(p.root)
}
