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
	// GuardMachine runs before the given lifecycle state is saved as the machine's new state.
	GuardMachine(t *Tx, m *Machine, next lifecycle.State) error
	// GuardDisks runs before the machine's disks are changed to match its new lifecycle state.
	GuardDisks(t *Tx, m *Machine, next lifecycle.State) error
	// GuardTakeover runs before another machine takes over the node of the given machine.
	GuardTakeover(t *Tx, old *Machine) error
	// GuardTarget runs before an operator makes b the target blueprint.
	GuardTarget(t *Tx, b *api.Blueprint) error
	// Obstacles returns the reasons to refuse a change to modules or labels, given the planner's input
	// before and after the change. before.Parent is the current target blueprint.
	Obstacles(t *Tx, before, after *planner.Input, impacts []api.Impact) ([]planner.Obstacle, error)
}
