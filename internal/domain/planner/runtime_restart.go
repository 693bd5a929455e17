package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// restartRuntimes answers the agents that ask to restart Docker. That stops all of a node's containers, so
// the placements that have one are restarted in a single stop, which the agent takes as its permission.
func (p *plan) restartRuntimes() {
	hasContainer := func(pl *api.BlueprintPlacement) bool {
		m := p.versionOf(pl)
		return pl.Declared() && m != nil && slices.ContainsFunc(m.Resources, func(r resource.Resource) bool { return r.Container != nil })
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		if !n.isReachable() || n.input.Seen == nil || !n.input.Seen.AwaitsRuntimeRestart {
			continue
		}
		indexes := n.selectPlacements(hasContainer)
		// A request from before the last restart of a placement may have been answered by it.
		isChanging := func(at int) bool { return n.planned.Placements[at].Since > n.input.Seen.Reconciled }
		if len(indexes) == 0 || slices.ContainsFunc(indexes, isChanging) {
			continue
		}
		reason := ""
		for _, at := range indexes {
			reason = cmp.Or(reason, n.requestObstacle(&n.planned.Placements[at]))
		}
		if reason == "" {
			reason = p.requestStop(stop{cause: forRuntimeRestart, n: n, indexes: indexes}).describe()
		}
		if reason != "" {
			p.reportWait(subject{node: n.planned.ID}, runtimeRestartWaits, n.title(), reason)
			continue
		}
		for _, at := range indexes {
			pl := n.editPlacement(at)
			pl.RestartedIn = pl.Since
		}
		p.reportDone(subject{node: n.planned.ID}, runtimeRestarted, n.title())
	}
}
