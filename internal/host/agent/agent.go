// Package agent contains the decision logic of muster-host: the order and preconditions
// of setup, the role of a machine at boot, enrollment by approval code, heartbeat timing,
// applying declarations, and the main loop of a connected node.
//
// The package never touches the machine. All side effects go through interfaces such as
// SetupDriver and Resources, which packages linux and driver implement for real machines, and
// package sim for simulated ones. It uses no I/O, clock, randomness or goroutines.
package agent

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
)

// A Pool is a storage pool found on the machine's disks, whether or not it is imported.
type Pool struct {
	Kind api.PoolKind
	Name string
	GUID string
	// Stamp is the server UUID of the machine that created the pool, as stored on the pool. It is
	// empty if muster did not create the pool.
	Stamp    string
	Imported bool // whether the pool is in use
}

// A SetupDriver performs the steps of Setup on a machine. Each call performs one change
// or one read. Errors are shown to operators and must not contain secrets.
type SetupDriver interface {
	// ServerUUID returns the UUID under which this machine introduced itself to the booter.
	ServerUUID() string
	// PrivateKey returns the private half of the key pair generated for this boot.
	PrivateKey() []byte
	Now() time.Time
	SetClock(t time.Time) error
	// Disks lists the machine's disks and their contents without changing anything.
	Disks() ([]api.Disk, error)
	// Pools returns the imported and importable pools that have muster's pool name.
	Pools() ([]Pool, error)
	// DryRun checks that the planned pool could be created, without changing anything.
	DryRun(p api.SetupPlan) error
	// Destroy destroys a pool that belongs to this machine.
	Destroy(p Pool) error
	// Wipe erases the contents of the planned disks, whose loss the operator has approved.
	Wipe(p api.SetupPlan) error
	// Create creates the pool, marked from the start as belonging to this machine.
	Create(p api.SetupPlan) error
	// Stamp creates the file system for the machine's state and writes the server UUID
	// on it, to mark the pool as this machine's.
	Stamp(p api.SetupPlan) error
	// WriteCredential durably stores the node's credential on the storage pool.
	WriteCredential(c setup.Credential) error
	// Export flushes all writes and closes the pool.
	Export(p api.SetupPlan) error
}

// clockTolerance is how far the machine's clock, when it is read back, may differ from the time that
// Setup has just set it to.
const clockTolerance = 5 * time.Second
