package host

import (
	"context"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// A system provides the operations that muster-host has on every supported operating system. Operations
// that only one system has are in the files named after it, such as system_linux.go.
type system interface {
	Profile() inventory.Profile
	// Facts returns the machine's facts, without its disks.
	Facts() (inventory.Facts, error)
	// Devices lists the disks as the operating system describes them.
	Devices() ([]api.Disk, error)
	// Disks is like Devices, but includes the disks' contents where supported.
	Disks() ([]api.Disk, error)
	// Survey returns a disk list that is reliable enough to approve destroying data, or
	// an error if this system cannot provide one.
	Survey() ([]api.Disk, error)
	// Foreign returns the workloads that muster does not manage, for the inventory of a node that only
	// sends heartbeats. It returns nil if they are unknown, or if the agent reports them in another way on
	// this operating system.
	Foreign() []api.ForeignName
	// Describe returns the given facts as the JSON document "sysinfo", with secrets redacted.
	Describe(inventory.Facts) (json.RawMessage, error)
	// Identify sets the machine's UUID, to be used instead of the one that the firmware reports.
	Identify(uuid string)
	// Await returns when the given file may have appeared, or ctx is done. It uses notifications
	// where the system has them, and polls once a minute otherwise.
	Await(ctx context.Context, file string) error
	// Prepare is called once before the machine starts running as a node.
	Prepare() error
}
