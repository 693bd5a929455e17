// Package delivery manages what passes between the control plane and agents:
// declarations, reports, commands, secrets and grants.
package delivery

import "muster.internal/internal/control/store"

// A Service implements the operations of this package. Each operation runs its
// own transactions. It is safe for concurrent use.
type Service struct {
	*store.Store
}
