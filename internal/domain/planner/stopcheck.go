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
	// maxStopGroups limits how many groups of a module's placements run its ok_to_stop command at once. A
	// group is the placements on one node that would stop together. Asking more is wasteful, because only
	// one group can stop, and each question needs a new declaration. A group that has been waiting for
	// api.StallTime no longer counts, so that it cannot keep the others from being asked.
	maxStopGroups = 8
	// stopCheckHeadStart is how long ok_to_stop runs only on the first waiting node of a reboot rollout,
	// before it also runs on other nodes. The first node usually gets permission, and its reboot would
	// invalidate the answers on all other nodes.
	stopCheckHeadStart = 20 * time.Second
	// stopCheckLinger is how long an ok_to_stop question stays in the blueprint although no planning step
	// asks it any more. Delivering the question briefly makes the node's health unknown. The step that needs
	// the answer may then wait for the node's health instead, and not repeat its question in that pass.
	stopCheckLinger = 30 * time.Second
)

// needsStopCheck reports whether the module's ok_to_stop command must agree before the node's
// placement at the given index stops. A placement that is known to be down, or has never been up, is
// not asked. Its command might never agree, which would block the restart that repairs the placement.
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
// of node n may stop together. It returns why they may not stop yet, or "". The result asked is false
// if none of them needs to be asked.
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

	// Record the question, which updateTasks later writes to the blueprint, unless other placements must be
	// asked first.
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

	// Read the agent's answers to the questions that earlier planning passes have put in the blueprint.
	for _, at := range group {
		pl := &n.planned.Placements[at]
		c := pl.StopCheck
		if !mod.hasValidStopCheck(pl) || !coversStop(c, ids, leaving) {
			c = &api.StopCheck{} // matches no answer
		}
		if result := p.pollTask(n, pl, blueprint.StopTask(c)); !result.OK {
			reason = cmp.Or(reason, mod.name+" has not agreed that "+n.nameOf(pl)+" may stop"+reasonSuffix(result.Output))
		}
	}
	return reason, true
}

// hasValidStopCheck reports whether pl has an ok_to_stop question whose answer would still count. An
// answer no longer counts if pl has restarted since it was asked, or if this planning pass has stopped a
// placement of the module.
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

// wantStopCheck records that some placements on node n must be asked the given ok_to_stop question. The
// argument group holds their indexes. It returns false if maxStopGroups other groups are already being
// asked. isStalled exempts a group that has long been waiting for permission from that limit. If several
// planning steps want to stop the same placement, only the first step's question is kept.
func (t *moduleTasks) wantStopCheck(n *node, group []int, question api.StopCheck, isStalled bool) bool {
	if t.stopping == nil {
		t.stopping = map[placementRef]api.StopCheck{}
	}
	if t.stopping[placementRef{n.index, group[0]}].Together == nil && !isStalled {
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

// disruptionInProgress returns a message if one of the module's placements is stopping or restarting, and
// otherwise "". The application may not have noticed that disruption yet, so its answer to ok_to_stop
// cannot be trusted until the disruption is over. The arguments asking and ids are the node and the
// placements that want to stop; those placements are ignored.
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
				return "waiting for " + n.nameOf(pl) + " on " + n.title() + " to stop"
			}
		case n != asking && n.isDrained() && n.needsBudget(r.at): // the application still counts on it
			return n.nameOf(pl) + " keeps running on " + n.title() +
				", which is drained and may be switched off; uncordon that node, or set on_drain: stop"
		case n.isReachable() && p.isRestarting(mod, n, r.at):
			return "waiting for " + n.nameOf(pl) + " on " + n.title() + " to be verified after its restart"
		}
	}
	return ""
}

// updateStopCheck starts, renews or withdraws the ok_to_stop question of placement r, according to
// the questions that the steps of this planning pass have recorded with wantStopCheck.
func (p *plan) updateStopCheck(mod *moduleState, r placementRef) {
	n, pl := p.resolve(r)
	previous, isValid := pl.StopCheck, mod.hasValidStopCheck(pl)
	// ids are the placements to ask about, or nil if there is no question.
	ids, leaving := mod.tasks.stopping[r].Together, mod.tasks.stopping[r].Leaving

	// Keep a question that no step has repeated for stopCheckLinger. During an evacuation, keep it without a
	// limit. Otherwise each change in the evacuate command's result would add or withdraw the question, and
	// so create a new blueprint.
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
		p.reportDone(n.subjectOf(pl), stopCheckWithdrawn, pl.Name, n.title())
	default:
		check := &api.StopCheck{AskedAt: p.input.CreatedAt, Request: n.bumpGeneration(), Together: ids, Leaving: leaving}
		n.editPlacement(r.at).StopCheck = check
		p.reportDone(n.subjectOf(pl), stopCheckRequested, pl.Name, n.title())
	}
}
