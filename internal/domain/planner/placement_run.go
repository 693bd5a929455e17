package planner

import (
	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// advanceRunState applies event e to the RunState of pl, which must be this plan's own copy of a
// placement on node n. Every change of a RunState goes through here. If package lifecycle defines no
// such transition, that is a bug: pl stays unchanged, and the plan's report lists a refusal.
func (p *plan) advanceRunState(n *node, pl *api.BlueprintPlacement, e api.Event) {
	if !lifecycle.AdvancePlacement(pl, e) {
		p.reportRefusal(n.subjectOf(pl), transitionUndeclared, pl.Name, n.title(), e, pl.RunState)
	}
}
