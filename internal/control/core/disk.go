package core

import "muster.internal/internal/sys/diskspace"

// FullestDisk describes the disk of the state directory or that of a SQLite database, whichever is worse off.
func (c *Core) FullestDisk() (diskspace.Usage, error) {
	state, err := diskspace.Measure(c.Dir)
	if err != nil {
		return state, err
	}
	database, known := c.DiskUsage()
	if !known || state.IsFull() {
		return state, nil
	}
	if database.IsFull() || database.Spare() < state.Spare() {
		return database, nil
	}
	return state, nil
}
