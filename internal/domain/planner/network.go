package planner

import (
	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// Removing a network can cut a node off just as changing it can. The node then reverts the removal.

func (p *plan) hasNetwork(pl *api.BlueprintPlacement) bool {
	m := p.versionOf(pl)
	return m != nil && m.HasNetwork()
}

// isRemovingNetwork reports whether a node has yet to confirm the removal of a placement with a
// network. If it is disconnected, the removal may be the cause.
func (p *plan) isRemovingNetwork(n *node, pl *api.BlueprintPlacement) bool {
	return pl.State == api.PlacementRemoved && !pl.Gone() && !n.isFrozen() && p.hasNetwork(pl)
}

// networkRemovalWait returns why a placement of a module that is no longer desired must stay for
// now, or "". Networks are removed one batch at a time.
func (p *plan) networkRemovalWait(k *moduleState, n *node, pl *api.BlueprintPlacement) string {
	if !pl.InDeclaration() || n.isFrozen() || !p.hasNetwork(pl) {
		return ""
	}
	switch p.countRemovals(k); {
	case !n.isReachable():
		return "its node is unreachable"
	case k.removing >= p.versionOf(pl).Pace().Batch.Of(len(k.all)):
		return "waiting for other nodes to connect without the module's network"
	}
	return ""
}

// abandonNetworkRemoval makes way for a new placement on a node that reverted the removal of the
// old one, and reports whether it did.
func (p *plan) abandonNetworkRemoval(n *node, at int) bool {
	pl := &n.now.Placements[at]
	if !p.isRemovingNetwork(n, pl) || !n.wasReverted(pl) || pl.Forget != nil || p.versionOf(pl).HoldsData() {
		return false
	}
	p.advanceRunState(n, n.editPlacement(at), lifecycle.WriteOffPlacement)
	p.reportDone(n.subjectOf(pl), "%s stays on %s: its node reverted the removal", pl.Module, n.title())
	return true
}
