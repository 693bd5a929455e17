package planning

import (
	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// checkStarts returns an error if b, a child of parent, starts an exclusive placement while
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
		if s.Beside != "" {
			return api.Problemf(api.CodeInternal, "blueprint %s was discarded: it starts %s, which must not run twice, while %s may be running",
				b.ID, s.Placement.Name, s.Beside)
		}
		if id := strays.Blocker(s.Node, s.Placement, versions...); id != "" {
			return api.Problemf(api.CodeConflict, "cannot start %s: it must not run twice, and since the database was restored, "+
				"node %s may be running it; see muster recovery show", s.Placement.Name, store.NodeTitle(t, id))
		}
	}
	return nil
}
