package planner

import (
	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// A fenceWait identifies a module that waits for a node to be fenced, that is, known to have stopped
// its workloads.
type fenceWait struct{ module, node string }

// isExclusive reports whether the module of placement pl forbids a second copy of it to run at the
// same time.
func (p *plan) isExclusive(pl *api.BlueprintPlacement) bool {
	var desired *module.Module
	if mod := p.moduleStates[pl.Module]; mod != nil {
		desired = mod.desired
	}
	return blueprint.IsExclusive(p.versionOf(pl), desired)
}

// isUnfenced reports whether pl must not run twice, was lost with its node or disk, and
// may still be running.
func (p *plan) isUnfenced(n *node, pl *api.BlueprintPlacement) bool {
	lost := pl.State == api.PlacementLost || pl.State == api.PlacementRemoved && n.hasLeftFleet()
	return lost && !pl.Gone() && p.isExclusive(pl)
}

// releaseIfFenced marks an ended placement as gone, because its node has left the fleet. A placement
// that must not run twice is marked only once the node is fenced, that is, known to have stopped it.
// Until then the placement stays in the blueprint, and keeps its replacement from starting.
func (p *plan) releaseIfFenced(n *node, at int) {
	pl := &n.planned.Placements[at]
	if n.input.Unfenced && p.isUnfenced(n, pl) {
		// Tell the operator why the replacement cannot start, and which command ends the wait.
		w := p.copyWait(placementRef{n.index, at})
		p.awaitedNodes[fenceWait{pl.Module, n.planned.ID}] = true
		p.reportNeed(n.subjectOf(pl), api.AttentionFenceWaiting, w.remedy, fenceNeeded, w.reason)
		return
	}
	if n.planned.State == api.NodeDecommissioned && !pl.Gone() {
		reason := "its node is fenced"
		if n.input.Unfenced {
			reason = "its module may run twice"
		}
		p.reportDone(n.subjectOf(pl), noLongerAwaited, pl.Name, n.title(), reason)
	}
	p.advanceRunState(n, n.editPlacement(at), lifecycle.WriteOffPlacement)
}
