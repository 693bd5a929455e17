package planner

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// A module's ok_to_stop command asks the application whether placements may stop, and is part of the
// disruption budget. An answer counts only if it was requested after the module's previous stop or
// restart had taken effect. So if two placements get permission at the same time, only one of them
// stops.

const (
	// maxStopGroups limits how many groups of a module's placements are asked at once. Only one group
	// can stop, and each request is a new declaration. A group that has been waiting for api.StallTime
	// no longer counts, so that it cannot keep the others from being asked.
	maxStopGroups = 8
	// stopCheckHeadStart is how long only the first waiting node of a reboot rollout is asked. That node
	// usually gets permission, and its reboot would invalidate the answers on all other nodes.
	stopCheckHeadStart = 20 * time.Second
	// stopCheckLinger is how long a request is kept although no step needs it. Delivering the request
	// briefly makes the node's health unknown, which may keep the step from asking again.
	stopCheckLinger = 30 * time.Second
)

// needsStopCheck reports whether the module's ok_to_stop command must agree before the node's
// placement at the given index stops. A placement that is known to be down, or has never been up, is
// not asked, because its repair could then never begin.
func (p *plan) needsStopCheck(n *node, at int) bool {
	pl := &n.planned.Placements[at]
	if !pl.Declared() || p.versionOf(pl).Commands().OKToStop == nil {
		return false
	}
	isDown := n.isUnhealthy(at) && !n.isDoubtful(at)
	neverStarted := isInFirstStart(pl) && n.currentReport(at) == nil
	return !isDown && !neverStarted
}

// stopCheckBlocker asks the module's ok_to_stop command whether its placements at the given indexes
// of node n may stop together. It returns why they may not stop yet, or "". asked is false if none
// of them needs to be asked.
func (p *plan) stopCheckBlocker(mod *moduleState, n *node, indexes []int, effect stopEffect) (reason string, asked bool) {
	var group []int  // indexes of the placements that run the command
	var ids []string // all running placements that would stop; the application may count on one that is not asked
	for _, at := range indexes {
		if pl := &n.planned.Placements[at]; pl.Declared() {
			ids = append(ids, pl.ID)
		}
		if p.needsStopCheck(n, at) {
			group = append(group, at)
		}
	}
	if len(group) == 0 {
		return "", false
	}
	if obstacle := n.taskObstacle(&n.planned.Placements[group[0]]); obstacle != "" {
		return mod.name + " cannot be asked whether it may stop: " + obstacle, true
	}

	// Register the question for updateTasks, unless other placements are asked first.
	previous, leaving := n.planned.Placements[group[0]].StopCheck, effect == remove
	stalled := previous != nil && !mod.tasks.disrupted && p.hasMissed(previous.AskedAt, api.StallTime)
	isFirst := mod.tasks.stopping == nil
	awaitsHeadStart := effect == reserve && mod.tasks.headStart && previous == nil
	if awaitsHeadStart || !mod.tasks.wantStopCheck(n, group, api.StopCheck{Together: ids, Leaving: leaving}, stalled) {
		return "other placements of " + mod.name + " are asked first whether they may stop", true
	}
	if reason := p.disruptionInProgress(mod, n, ids); reason != "" {
		return reason, true
	}
	if isFirst && effect == reserve {
		mod.tasks.headStart = previous == nil || !p.hasMissed(previous.AskedAt, stopCheckHeadStart)
	}

	// Read the answers to the questions in the parent blueprint.
	for _, at := range group {
		pl := &n.planned.Placements[at]
		c := pl.StopCheck
		if !mod.hasValidStopCheck(pl) || !coversStop(c, ids, leaving) {
			c = &api.StopCheck{} // matches no answer
		}
		if result := p.pollTask(n, pl, blueprint.StopTask(c)); !result.OK {
			reason = cmp.Or(reason, mod.name+" has not agreed that "+pl.Name+" may stop"+reasonSuffix(result.Output))
		}
	}
	return reason, true
}

// hasValidStopCheck reports whether pl has been asked whether it may stop, and the answer would
// still count. It would not if pl has restarted since, or this pass has stopped a placement of the
// module.
func (mod *moduleState) hasValidStopCheck(pl *api.BlueprintPlacement) bool {
	return pl.StopCheck != nil && !mod.tasks.disrupted && pl.StopCheck.Request >= pl.Since
}

// coversStop reports whether the question c includes the stop of the placements with the given IDs.
// Permission to pause does not cover leaving for good.
func coversStop(c *api.StopCheck, ids []string, leaving bool) bool {
	if leaving && !c.Leaving {
		return false
	}
	return !slices.ContainsFunc(ids, func(id string) bool { return !slices.Contains(c.Together, id) })
}

// wantStopCheck records that the placements at the indexes in group, on node n, must be asked the
// question. It returns false if maxStopGroups other groups are already being asked. A stalled group
// does not count toward that limit. If several steps want to stop a placement, the first question
// stands.
func (t *moduleTasks) wantStopCheck(n *node, group []int, question api.StopCheck, stalled bool) bool {
	if t.stopping == nil {
		t.stopping = map[placementRef]api.StopCheck{}
	}
	if t.stopping[placementRef{n.index, group[0]}].Together == nil && !stalled {
		if t.stopGroups == maxStopGroups {
			return false
		}
		t.stopGroups++
	}
	for _, at := range group {
		if r := (placementRef{n.index, at}); t.stopping[r].Together == nil {
			t.stopping[r] = question
		}
	}
	t.active = true
	return true
}

// disruptionInProgress returns a wait that names a stop or restart of one of the module's placements
// which the application may not have noticed yet, or "". An ok_to_stop answer means nothing until
// that is over. It ignores the placements with the given IDs on node asking, which are the subject
// of the question.
func (p *plan) disruptionInProgress(mod *moduleState, asking *node, ids []string) string {
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		switch {
		case n.hasLeftFleet(), pl.StopConfirmed(), n == asking && slices.Contains(ids, pl.ID):
		case n.rebooting && !asking.rebooting:
			return "waiting for " + n.title() + " to finish its reboot"
		case !pl.Declared():
			// Do not wait for a lost placement whose node cannot confirm the stop.
			if pl.AsOf > 0 && (pl.State != api.PlacementLost || n.isReachable()) {
				return "waiting for " + pl.Name + " on " + n.title() + " to stop"
			}
		case n != asking && n.isDrained() && n.needsBudget(r.at): // the application still counts on it
			return pl.Name + " keeps running on " + n.title() +
				", which is drained and may be switched off; uncordon that node, or set on_drain: stop"
		case n.isReachable() && p.isRestarting(mod, n, r.at):
			return "waiting for " + pl.Name + " on " + n.title() + " to be verified after its restart"
		}
	}
	return ""
}

// updateStopCheck starts, renews or withdraws the ok_to_stop question of placement r, according to
// what the steps of this pass have asked for.
func (p *plan) updateStopCheck(mod *moduleState, r placementRef) {
	n, pl := p.resolve(r)
	previous, isValid := pl.StopCheck, mod.hasValidStopCheck(pl)
	// ids are the placements to ask about, or nil if there is no question.
	ids, leaving := mod.tasks.stopping[r].Together, mod.tasks.stopping[r].Leaving

	// Keep an unneeded question for a while. Keep it throughout an evacuation, or each change of the
	// evacuation's result would create a blueprint.
	if ids == nil && isValid {
		if isEvacuating(pl) || !p.hasMissed(previous.AskedAt, stopCheckLinger) {
			ids, leaving = previous.Together, previous.Leaving
		}
	}
	// Do not ask while the answer could not count.
	if ids != nil {
		isStartingOrStopped := !pl.Declared() || pl.Since == n.newGeneration
		if mod.desired == nil || isStartingOrStopped || p.disruptionInProgress(mod, n, ids) != "" {
			ids = nil
		}
	}
	switch {
	case ids == nil && previous == nil, isValid && slices.Equal(ids, previous.Together) && leaving == previous.Leaving:
	case ids == nil:
		n.bumpGeneration()
		n.editPlacement(r.at).StopCheck = nil
		p.reportDone(n.subjectOf(pl), "%s on %s is no longer asked whether it may stop", pl.Name, n.title())
	default:
		check := &api.StopCheck{AskedAt: p.input.CreatedAt, Request: n.bumpGeneration(), Together: ids, Leaving: leaving}
		n.editPlacement(r.at).StopCheck = check
		p.reportDone(n.subjectOf(pl), "%s on %s is asked whether it may stop", pl.Name, n.title())
	}
}
