package planner

import (
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// phaseOf returns a placement's phase in its lifecycle. The phase does not depend on what the node
// reports, so a node cannot make it change back and forth.
func (n *node) phaseOf(pl *api.BlueprintPlacement) api.PlacementPhase {
	switch {
	case pl.Gone():
		return api.PhaseGone
	case pl.HasEnded():
		if n.hasLeftFleet() {
			return api.PhaseAwaitingFence
		}
		return api.PhaseRemoving
	case pl.IsStopping():
		return api.PhaseStopping
	case pl.IsSuspended():
		if n.input.Policy == api.PolicyQuiesce || n.planned.State == api.NodeQuiesced || n.isStoppedByOperator(pl) {
			return api.PhaseStopped
		}
		return api.PhasePending
	case pl.State == api.PlacementMoving:
		return api.PhaseMoving
	case pl.State == api.PlacementReserved || pl.Unverified != nil:
		return api.PhaseStarting
	}
	return api.PhaseRunning
}

// trackPhases times the transitional phases of all placements, such as starting or moving, and
// reports the placements that are overdue or flapping. It runs after the planner's other steps,
// because it explains an overdue placement with what those steps reported that it is waiting for.
func (p *plan) trackPhases() {
	var obstacles map[string]api.PlanLine // built on first use
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.input == nil {
			continue
		}
		for at := range n.planned.Placements {
			pl := &n.planned.Placements[at]
			if pl.Flaps != nil {
				p.reportFlapping(n, pl)
			}
			phase := n.phaseOf(pl)
			if phase == api.PhaseRunning && pl.Progress == nil {
				continue
			}
			if deadline := p.timePhase(n, at, phase); deadline > 0 {
				if obstacles == nil {
					obstacles = p.obstaclesByPlacement()
				}
				p.reportOverdue(n, at, deadline, obstacles[pl.ID])
			}
		}
	}
}

// timePhase records in the blueprint when a placement entered the given phase. If the placement has
// been in that phase for too long, it returns the time limit that was exceeded. Otherwise it returns
// 0.
func (p *plan) timePhase(n *node, at int, phase api.PlacementPhase) (missed time.Duration) {
	pl, deadline := &n.planned.Placements[at], module.DefaultDeadline
	m := p.versionOf(pl)
	if m != nil {
		deadline = m.Rollout.DeadlineTime()
	}
	deadline = lifecycle.PlacementDeadline(phase, deadline)
	previous, generation := pl.Progress, max(pl.Since, pl.AsOf)
	if deadline == 0 && previous == nil {
		return 0
	}
	if previous == nil || previous.Phase != phase || previous.Generation != generation {
		pl = n.editPlacement(at)
		if deadline == 0 {
			pl.Progress = nil
		} else {
			pl.Progress = &api.PhaseProgress{Phase: phase, Generation: generation, BeganAt: p.input.CreatedAt}
		}
		if len(p.report.Done) == 0 { // every new blueprint needs at least one line that explains it
			p.reportDone(n.subjectOf(pl), phaseEntered, pl.Name, n.title(), describePhase(phase))
		}
	}
	if deadline == 0 || p.input.previewSkipsWaits {
		return 0
	}
	// Migrations and evacuations may take hours. They are reported when they stop making progress.
	if pl.InMigration() || pl.Evacuation != nil {
		return 0
	}
	// The placement or its replacement may have come up just before the deadline. Allow time for it to
	// prove healthy, and for the name of a replaced placement to be withdrawn from DNS.
	if m != nil && n.up[at] {
		deadline += p.minHealthy(m) + p.maxDNSWait() + startupGrace
	}
	if pl.Progress.Overdue == "" && !p.hasMissed(pl.Progress.BeganAt, deadline) {
		return 0
	}
	return deadline
}

func describePhase(phase api.PlacementPhase) string {
	switch phase {
	case api.PhaseRemoving:
		return "being removed"
	case api.PhaseAwaitingFence:
		return "awaiting a fence"
	}
	return string(phase)
}

// obstaclesByPlacement returns the report line that best explains why each placement waits, by
// placement ID. That is the first line that asks for an operator's attention, or else the first line
// in report.Refused or report.Waits.
func (p *plan) obstaclesByPlacement() map[string]api.PlanLine {
	all := map[string]api.PlanLine{}
	for _, l := range slices.Concat(p.report.Refused, p.report.Waits) {
		if first, found := all[l.Placement]; !found || first.Attention == "" && l.Attention != "" {
			all[l.Placement] = l
		}
	}
	return all
}

// reportOverdue marks a placement as overdue, which makes the control plane raise an event. It also
// asks for an operator's attention, unless the argument obstacle, the report line that explains why
// the placement waits, already does.
func (p *plan) reportOverdue(n *node, at int, deadline time.Duration, obstacle api.PlanLine) {
	pl := &n.planned.Placements[at]
	phase := describePhase(pl.Progress.Phase)
	reason, text := obstacle.Reason, obstacle.Text
	if pl.Progress.Phase == api.PhaseStarting && !n.up[at] || text == "" {
		reason, text = n.unavailability(pl, at)
	}
	if pl.Progress.Overdue == "" {
		overdue := *pl.Progress
		overdue.Overdue = text
		n.editPlacement(at).Progress = &overdue
		p.reportDone(n.subjectOf(pl), placementOverdue, pl.Name, n.title(), phase, deadline)
	}
	if obstacle.Attention == "" {
		// Tell the operator how to get the placement out of this phase.
		exit := p.overdueExit(n, pl, reason)
		if reason == api.PlanUnhealthy {
			text = "it is unhealthy" // another line about the placement has the error
		}
		p.reportNeed(n.subjectOf(pl).because(reason), api.AttentionPlacementOverdue, remedy{command: "module explain " + pl.ID},
			overdueNeedsOperator, pl.Name, n.title(), phase, text, exit.Suffix())
	}
}

// hasNeverServed reports whether a module is in its first rollout, and has no placement that is available.
func (mod *moduleState) hasNeverServed() bool {
	isNew := mod.rollout != nil && mod.rollout.From.Version == 0
	return isNew && !mod.rollout.State.Ended() && mod.available == 0
}
