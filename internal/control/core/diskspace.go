package core

import "muster.internal/internal/sys/diskspace"

// FullestDisk returns the usage of the disk that holds the state directory or of the disk that holds
// the SQLite database, whichever has less space to spare.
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
