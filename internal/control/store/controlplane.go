package store

import (
	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Self identifies the musterd that has opened a store. It is zero for commands and simulations.
type Self struct {
	ReplicaID string
	BootID    string     // the kernel's boot ID, which an agent on the same machine reports too
	FillLink  LinkFiller // may be nil
}

// A ControlPlaneGuard keeps a control plane that runs on its own fleet from removing itself. Its
// methods run in the transaction of a change. Each Guard method refuses the change by returning a
// conflict. Package selfhost implements the interface.
type ControlPlaneGuard interface {
	// GuardMachine runs before a machine's transition to next is saved.
	GuardMachine(t *Tx, m *Machine, next lifecycle.State) error
	// GuardDisks runs before the machine's disks are changed to match next.
	GuardDisks(t *Tx, m *Machine, next lifecycle.State) error
	// GuardTakeover runs before another machine takes over old's node.
	GuardTakeover(t *Tx, old *Machine) error
	// GuardTarget runs before an operator makes b the target.
	GuardTarget(t *Tx, b *api.Blueprint) error
	// Obstacles returns what forbids a change to modules or labels. before.Parent is the target
	// before the change.
	Obstacles(t *Tx, before, after *planner.Input, impacts []api.Impact) ([]planner.Obstacle, error)
}
