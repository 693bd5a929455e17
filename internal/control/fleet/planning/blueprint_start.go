package planning

import (
	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// checkStarts returns a conflict if b, a child of parent, starts an exclusive placement while
// another copy may be running.
func checkStarts(t *store.Tx, parent, b *api.Blueprint) error {
	starts := blueprint.ExclusiveStarts(parent, b)
	if len(starts) == 0 {
		return nil
	}
	lost, err := t.Store.FindLostStates(t)
	if err != nil {
		return err
	}
	strays, versions := blueprint.FindStrays(parent, lost), make([]*module.Module, len(b.Modules))
	for i := range b.Modules {
		versions[i] = &b.Modules[i]
	}
	for _, s := range starts {
		if id := strays.Blocker(s.Node, s.Placement, versions...); id != "" {
			s.Beside = "a copy on " + store.NodeTitle(t, id) + " that the database has lost"
		}
		if s.Beside != "" {
			return api.Problemf(api.CodeConflict, "blueprint %s cannot become the target: it starts %s on %s, which must not run twice, "+
				"and %s may be running; see muster plan", b.ID, s.Placement.Name, store.NodeTitle(t, s.Node.ID), s.Beside)
		}
	}
	return nil
}
