// Package registration brings machines into the fleet: announcements, identity
// conflicts, claim codes, enrollment tokens and windows, and setup.
package registration

import "muster.internal/internal/control/store"

// A Service implements the operations of this package. Each operation runs its
// own transactions. It is safe for concurrent use.
type Service struct {
	*store.Store
}
