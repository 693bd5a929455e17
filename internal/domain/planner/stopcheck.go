package planner

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// A module's ok_to_stop command is part of the disruption budget. An answer counts only if it was
// requested after the module's previous stop or restart had taken effect, so two answers given
// at the same time permit one stop.

const (
	// maxStopGroups limits how many groups of a module's placements are asked at once. Only one
	// can stop, and each request is a new declaration. A group that has been asked for
	// api.StallTime no longer counts, so that it cannot keep the others from being asked.
	maxStopGroups = 8
	// stopCheckHeadStart is how long only the first waiting node of a reboot rollout is asked. It usually
	// agrees, and its reboot discards all other answers.
	stopCheckHeadStart = 20 * time.Second
	// stopCheckLinger is how long a request is kept although no step needs it. Its declaration
	// briefly makes the node's health unknown, which may itself hold the step back.
	stopCheckLinger = 30 * time.Second
)

// needsStopCheck reports whether the application must agree before a placement stops. One that is
// known to be down, or has never been up, is not asked: its repair could never begin.
func (p *plan) needsStopCheck(n *node, at int) bool {
	pl := &n.now.Placements[at]
	if !pl.Declared() || p.versionOf(pl).Commands().OKToStop == nil || n.isUnhealthy(at) && !n.isDoubtful(at) {
		return false
	}
	return pl.State != api.PlacementReserved || n.currentState(at) != nil || pl.Unverified == nil || pl.Unverified.Restarted
}

// stopCheckBlocker asks whether the given placements of a module, all on node n, may stop together.
// It returns why not, or "". asked is false if none of them needs to be asked.
func (p *plan) stopCheckBlocker(k *moduleState, n *node, selected []int, effect stopEffect) (reason string, asked bool) {
	var group []int
	var ids []string
	for _, at := range selected {
		if pl := &n.now.Placements[at]; pl.Declared() { // also one that is not asked: the application may still count on it
			ids = append(ids, pl.ID)
		}
		if p.needsStopCheck(n, at) {
			group = append(group, at)
		}
	}
	if len(group) == 0 {
		return "", false
	}
	if obstacle := n.taskObstacle(&n.now.Placements[group[0]]); obstacle != "" {
		return k.name + " cannot be asked whether it may stop: " + obstacle, true
	}
	was, leaving := n.now.Placements[group[0]].StopCheck, effect == remove
	stalled := was != nil && !k.tasks.disrupted && p.hasMissed(was.AskedAt, api.StallTime)
	isFirst, isLater := k.tasks.stopping == nil, effect == reserve && k.tasks.headStart && was == nil
	if isLater || !k.tasks.wantStopCheck(n, group, api.StopCheck{Together: ids, Leaving: leaving}, stalled) {
		return "other placements of " + k.name + " are asked first whether they may stop", true
	}
	if reason := p.disruptionInProgress(k, n, ids); reason != "" {
		return reason, true
	}
	if isFirst && effect == reserve {
		k.tasks.headStart = was == nil || !p.hasMissed(was.AskedAt, stopCheckHeadStart)
	}
	for _, at := range group {
		pl := &n.now.Placements[at]
		c := pl.StopCheck
		if c == nil || k.tasks.disrupted || c.Request < pl.Since || leaving && !c.Leaving ||
			slices.ContainsFunc(ids, func(id string) bool { return !slices.Contains(c.Together, id) }) {
			c = &api.StopCheck{}
		}
		if result := p.pollTask(n, pl, blueprint.StopTask(c)); !result.OK {
			reason = cmp.Or(reason, k.name+" has not agreed that "+pl.Name+" may stop"+reasonSuffix(result.Output))
		}
	}
	return reason, true
}

// wantStopCheck notes that a group of placements must be asked, and reports whether there is room.
// A placement is asked about the first group that wants it.
func (t *moduleTasks) wantStopCheck(n *node, group []int, question api.StopCheck, stalled bool) bool {
	if t.stopping == nil {
		t.stopping = map[ref]api.StopCheck{}
	}
	if t.stopping[ref{n.index, group[0]}].Together == nil && !stalled {
		if t.stopGroups == maxStopGroups {
			return false
		}
		t.stopGroups++
	}
	for _, at := range group {
		if r := (ref{n.index, at}); t.stopping[r].Together == nil {
			t.stopping[r] = question
		}
	}
	t.active = true
	return true
}

// disruptionInProgress returns which stop or restart of a module's placement the application may
// not have noticed yet, or "". It leaves out the placements with the given IDs, on node asking.
func (p *plan) disruptionInProgress(k *moduleState, asking *node, ids []string) string {
	for _, r := range k.all {
		n, pl := p.at(r)
		switch {
		case n.isGone() || pl.StopConfirmed() || n == asking && slices.Contains(ids, pl.ID):
		case n.rebooting && !asking.rebooting:
			return "waiting for " + n.title() + " to finish its reboot"
		case n != asking && pl.Declared() && n.isDrained() && n.needsBudget(r.at): // the application still counts on it
			return pl.Name + " keeps running on " + n.title() + ", which is drained and may be switched off; uncordon that node, or set on_drain: stop"
		case !pl.Declared() && pl.AsOf > 0 && (pl.State != api.PlacementLost || n.isReachable()):
			return "waiting for " + pl.Name + " on " + n.title() + " to stop"
		case pl.Declared() && n.isReachable() && p.isRestarting(k, n, r.at):
			return "waiting for " + pl.Name + " on " + n.title() + " to be verified after its restart"
		}
	}
	return ""
}

// updateStopCheck starts, renews or withdraws the question whether a placement may stop.
func (p *plan) updateStopCheck(k *moduleState, r ref) {
	n, pl := p.at(r)
	was, ids, leaving := pl.StopCheck, k.tasks.stopping[r].Together, k.tasks.stopping[r].Leaving
	valid := was != nil && !k.tasks.disrupted && was.Request >= pl.Since
	// A placement that evacuates is asked throughout, or each change of its evacuation's result would be a blueprint.
	if ids == nil && valid && (isEvacuating(pl) || !p.hasMissed(was.AskedAt, stopCheckLinger)) {
		ids, leaving = was.Together, was.Leaving
	}
	if ids != nil && (k.desired == nil || !pl.Declared() || pl.Since == n.newGeneration || p.disruptionInProgress(k, n, ids) != "") {
		ids = nil
	}
	switch {
	case ids == nil && was == nil, valid && slices.Equal(ids, was.Together) && leaving == was.Leaving:
	case ids == nil:
		n.bumpGeneration()
		n.editPlacement(r.at).StopCheck = nil
		p.reportDone(n.subjectOf(pl), "%s on %s is no longer asked whether it may stop", pl.Name, n.title())
	default:
		n.editPlacement(r.at).StopCheck = &api.StopCheck{AskedAt: p.in.CreatedAt, Request: n.bumpGeneration(), Together: ids, Leaving: leaving}
		p.reportDone(n.subjectOf(pl), "%s on %s is asked whether it may stop", pl.Name, n.title())
	}
}
