// Package nodes manages the members of the fleet: nodes, disks, labels, claims and
// hardware inventory.
package nodes

import "muster.internal/internal/control/store"

// A Service implements the operations of this package. Each operation runs its
// own transactions. It is safe for concurrent use.
type Service struct {
	*store.Store

	grace leaseGrace
}
