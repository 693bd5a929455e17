package planner

import (
	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// Removing a module that configures a node's network can disconnect the node, just as changing the
// module can. The agent then reverts the removal.

// hasNetwork reports whether the version that pl runs configures its node's network.
func (p *plan) hasNetwork(pl *api.BlueprintPlacement) bool {
	m := p.versionOf(pl)
	return m != nil && m.HasNetwork()
}

// isRemovingNetwork reports whether node n has yet to confirm the removal of pl, which configures
// its network. The result is true even if the node is disconnected, because the removal may be what
// disconnected it.
func (p *plan) isRemovingNetwork(n *node, pl *api.BlueprintPlacement) bool {
	return isBeingRemoved(pl) && !n.isUnapproved() && p.hasNetwork(pl)
}

// isBeingRemoved reports whether pl was removed on purpose, and its agent has yet to confirm that it is gone.
func isBeingRemoved(pl *api.BlueprintPlacement) bool {
	return pl.State == api.PlacementRemoved && !pl.Gone()
}

// networkRemovalWait returns why a placement of a removed module must stay for now, or "". A module
// that configures the network is removed one batch at a time, and only from reachable nodes.
func (p *plan) networkRemovalWait(mod *moduleState, n *node, pl *api.BlueprintPlacement) string {
	if !pl.InDeclaration() || n.isUnapproved() || !p.hasNetwork(pl) {
		return ""
	}
	p.countRemovals(mod)
	switch {
	case !n.isReachable():
		return "its node is unreachable"
	case mod.removing >= p.versionOf(pl).Pace().Batch.Of(len(mod.placements)):
		return "waiting for other nodes to connect without the module's network"
	}
	return ""
}

// giveUpNetworkRemoval stops waiting for the removal of a placement that configures the network, if
// the node has reverted that removal. It marks the placement as gone although its configuration is
// still on the node, so that a new placement can take its place or the node can leave the fleet. It
// reports whether it marked the placement.
func (p *plan) giveUpNetworkRemoval(n *node, at int) bool {
	pl := &n.planned.Placements[at]
	if !p.isRemovingNetwork(n, pl) || !n.wasReverted(pl) {
		return false
	}
	// A placement that has a forget command pending, or that holds data, is never given up in this way.
	if pl.Forget != nil || p.versionOf(pl).HoldsData() {
		return false
	}
	p.advanceRunState(n, n.editPlacement(at), lifecycle.WriteOffPlacement)
	p.reportDone(n.subjectOf(pl), removalReverted, pl.Module, n.title())
	return true
}
