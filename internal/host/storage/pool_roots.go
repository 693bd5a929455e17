package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
)

// openRoots returns the driver of the pool that is open.
func (m *PoolManager) openRoots() (poolDriver, error) {
	pool, err := m.Pool()
	if err != nil {
		return nil, err
	}
	if pool == nil {
		return nil, errors.New("no pool is open")
	}
	return m.driverForPool(pool.Kind)
}

// RootNames lists the root file systems of the open pool.
func (m *PoolManager) RootNames() ([]string, error) {
	pool, err := m.openRoots()
	if err != nil {
		return nil, err
	}
	return pool.RootNames()
}

// OldRoots returns the sorted names of the pool's root file systems, other than the running one and the one
// that the machine boots from its disks.
func (m *LocalBoot) OldRoots(running string) ([]string, error) {
	onDisk, _, err := m.goodBoot()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	names, err := m.pools.RootNames()
	slices.Sort(names)
	return slices.DeleteFunc(names, func(name string) bool { return name == running || name == onDisk.RootSum }), err
}

// RemoveRoot deletes one of OldRoots, with everything in it.
func (m *PoolManager) RemoveRoot(name string) error {
	pool, err := m.openRoots()
	if err == nil {
		err = pool.removeRoot(name)
	}
	if err != nil {
		return fmt.Errorf("cannot remove the old root file system %s: %w; delete it on the node", m.rootDir(name), err)
	}
	return nil
}
