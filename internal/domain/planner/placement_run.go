package planner

import (
	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// advanceRunState applies event e to pl, a writable placement of node n. Every change of a run state
// goes through here. A transition that the lifecycle table lacks is a bug, and is refused.
func (p *plan) advanceRunState(n *node, pl *api.BlueprintPlacement, e api.Event) {
	if !lifecycle.AdvancePlacement(pl, e) {
		p.reportRefusal(n.subjectOf(pl), "%s on %s: undeclared transition %s from run state %q; this is a bug in muster",
			pl.Name, n.title(), e, pl.RunState)
	}
}
