// Package planning stores the planner's input and output: modules, blueprints,
// placements, rollouts, the disruption budget and hooks.
package planning

import "muster.internal/internal/control/store"

// A Service implements the operations of this package. Each operation runs its
// own transactions. It is safe for concurrent use.
type Service struct {
	*store.Store
}
