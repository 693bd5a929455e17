package planner

import "muster.internal/api"

// isExclusive reports whether pl must not run twice. Its own version counts as well as
// the desired one, so a new version cannot end a wait.
func (p *plan) isExclusive(pl *api.BlueprintPlacement) bool {
	if m := p.versionOf(pl); m != nil && m.IsExclusive() {
		return true
	}
	k := p.moduleStates[pl.Module]
	return k != nil && k.desired != nil && k.desired.IsExclusive()
}

// isUnfenced reports whether pl must not run twice, was lost with its node or disk, and
// may still be running.
func (p *plan) isUnfenced(n *node, pl *api.BlueprintPlacement) bool {
	lost := pl.State == api.PlacementLost || pl.State == api.PlacementRemoved && n.isGone()
	return lost && !pl.Ready && p.isExclusive(pl)
}

// releaseIfFenced marks an ended placement of a node that left the fleet as gone, unless
// that takes evidence which is still missing. Until then the placement stays in the
// blueprint, and counts against its module's replicas.
func (p *plan) releaseIfFenced(n *node, at int) {
	pl := &n.now.Placements[at]
	if n.in.Unfenced && p.isUnfenced(n, pl) {
		w := p.copyWait(ref{n.index, at})
		p.awaitedNodes[[2]string{pl.Module, n.now.ID}] = true
		p.reportNeed(n.subjectOf(pl), api.AttentionFenceWaiting, w.command, "%s", w.reason)
		return
	}
	if n.now.State == api.NodeDecommissioned && !pl.Ready {
		reason := "its node is fenced"
		if n.in.Unfenced {
			reason = "its module may run twice"
		}
		p.reportDone(n.subjectOf(pl), "%s on %s is no longer waited for: %s", pl.Name, n.title(), reason)
	}
	n.editPlacement(at).Ready = true
}
