package linux

import (
	"fmt"

	"muster.internal/api/resource"
)

// A KeySource names the inputs, besides the disk's ID, from which a disk's key is derived.
type KeySource struct {
	Quorum string `json:"quorum"`
	Epoch  uint64 `json:"epoch"`
	Node   string `json:"node"` // the ID of the node that owns the disk
}

// DiskKeys derives the keys of encrypted disks. Its methods must not block, and must be safe
// for concurrent use. An error says what the keys are waiting for, in words that change only
// when the situation does.
type DiskKeys interface {
	// Newest returns the source of the keys that this node's disks should have.
	Newest() (KeySource, error)
	// Key returns the key of the disk with this ID. The caller may overwrite it.
	Key(from KeySource, disk string) ([]byte, error)
}

// DiskKeySources returns, by disk ID, the oldest key that still opens each of the encrypted
// disks. It leaves out disks that are missing or not formatted yet.
func (m *Machine) DiskKeySources(all []resource.DataDisk) map[string]KeySource {
	return nil
}

// keyState returns a string that changes when keys arrive.
func (m *Machine) keyState() string {
	if m.DiskKeys == nil {
		return ""
	}
	from, err := m.DiskKeys.Newest()
	return fmt.Sprint(from, err)
}
