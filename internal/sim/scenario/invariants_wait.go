package scenario

import "muster.internal/api"

// This file checks that a drain waits only for what it protects.

// checkNewMoves fails if the target begins to keep a replica without data on a draining node until its
// replacement is up, although the drain is forced or the replica has long been down.
func (b *invariants) checkNewMoves(w *simulation, target *api.Blueprint) {
	wasMoving := b.moving
	b.moving = map[string]bool{}
	for _, n := range target.Nodes {
		for _, pl := range n.Placements {
			if pl.State != api.PlacementMoving {
				continue
			}
			b.moving[pl.ID] = true
			m, def := w.nodes[n.ID], b.desired[pl.Module]
			isDraining := m != nil && m.drain != nil && !w.recovering
			isMovable := def != nil && def.Movable()
			switch {
			case wasMoving[pl.ID], !isDraining, !isMovable:
			case m.drain.overridden:
				w.fail("the forced drain of %s waits for the replacement of %s", m.name, pl.Name)
			case m.hasLongBeenDown(pl.ID):
				w.fail("the drain of %s waits for the replacement of %s, which is down", m.name, pl.Name)
			}
		}
	}
}

// hasLongBeenDown reports whether an injected failure keeps the placement from serving, and muster must know that.
func (m *machine) hasLongBeenDown(placement string) bool {
	w, p := m.w, m.processes[placement]
	f, hasFailed := w.invariants.faults[placement]
	if p == nil || !hasFailed || !m.unhealthyUntil[p.module].After(w.now) {
		return false
	}
	_, isChanging := m.decisions[placement]
	isUnchanged := !isChanging && p.listensAt.Before(f.knownBy)
	return isUnchanged && w.now.Sub(f.knownBy) > deathTime && m.isSteadySince(f.knownBy)
}
