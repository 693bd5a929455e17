package packages

import "time"

// NewForTest returns a driver for the named package manager, whose database is below the given
// root directory. The package manager runs with the given additional environment variables. The argument
// wait is how long the driver waits for the package manager's lock.
func NewForTest(name, root string, environment []string, wait time.Duration) *Driver {
	return &Driver{name: name, root: root, environment: environment, wait: wait}
}

// InstalledForTest returns the versions of all installed packages by name, bypassing the cache.
func (p *Driver) InstalledForTest() (map[string]string, error) {
	return managers[p.name].list(p.root)
}
