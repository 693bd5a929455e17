package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// A placement whose module has a drain command is removed only while that command succeeds. Several
// may drain at once, but they leave one at a time, and each departure outdates the answers of
// the others, which may have relied on the one that left.

// needsDrain reports whether pl must be drained before it is removed. If only the desired version
// has a drain command, it must be updated first. A replica need not be, because it may be replaced instead.
func (p *plan) needsDrain(pl *api.BlueprintPlacement) bool {
	return pl.Since > 0 && (p.versionOf(pl).Drains() || p.moduleState(pl.Module).desired.Drains() && !p.isReplica(pl))
}

// handOverBlocker has the given placements of a module drained, and returns why the application
// is not safe without them yet, or "". No override skips this check.
func (p *plan) handOverBlocker(k *moduleState, n *node, selected ...int) (first string) {
	for _, at := range selected {
		switch {
		case !p.needsDrain(&n.now.Placements[at]):
		case k.desired == nil: // while it leaves DNS, the module may return, and then needs its data
			return "its module is being removed"
		default:
			first = cmp.Or(first, p.drainWait(k, ref{n.index, at}))
		}
	}
	return first
}

func (p *plan) drainWait(k *moduleState, r ref) string {
	if k.tasks.leaving == nil {
		k.tasks.leaving = map[ref]bool{}
	}
	k.tasks.active, k.tasks.leaving[r] = true, true
	n, pl := p.at(r)
	if pl.Held && !p.isReplica(pl) && p.startHeld(k, r) { // service.startHeld starts replicas
		_, pl = p.at(r)
	}
	if !p.versionOf(pl).Drains() {
		return fmt.Sprintf("it holds data, and must be updated to version %d before it can be drained", k.desired.Version)
	}
	d := pl.Drain
	if d == nil || d.Canceled {
		d = &api.Drain{}
	}
	switch result := p.pollTask(n, pl, blueprint.DrainTask(d)); {
	case n.taskObstacle(pl) != "":
		return "it holds data and cannot be drained: " + result.Output
	case !result.OK:
		return "it is draining" + reasonSuffix(result.Output)
	}
	if reason := p.departureInProgress(k); reason != "" {
		return "it is drained, but " + reason
	}
	if d.Outdated || k.tasks.shrunk || d.Request < pl.Since {
		return "it is draining: " + awaitingAgent + " again"
	}
	return ""
}

// departureInProgress returns which ended placement of a module the application may still be
// counting on, or "".
func (p *plan) departureInProgress(k *moduleState) string {
	for _, r := range k.all {
		switch n, pl := p.at(r); {
		case !pl.HasEnded():
		case !pl.Ready && !n.isGone() && (pl.State == api.PlacementRemoved || n.isReachable()):
			return pl.Name + " on " + n.title() + " has to stop first"
		case pl.Forget != nil:
			return pl.Name + " has to be forgotten first"
		}
	}
	return ""
}

// mustLeave reports whether a placement has a lasting reason to leave. Its drain goes on while
// its removal waits for something else, such as a replacement that is briefly unhealthy.
func (p *plan) mustLeave(n *node, pl *api.BlueprintPlacement, m *module.Module) bool {
	return n.keepsPlacements() || pl.State == api.PlacementMoving || p.isUnwanted(n, pl, m)
}

// isUnwanted reports whether an operator has asked for a placement of m to leave its node or disk.
func (p *plan) isUnwanted(n *node, pl *api.BlueprintPlacement, m *module.Module) bool {
	d := n.disk(pl.Disk)
	return n.in.Policy == api.PolicyGracefulRemove ||
		!module.Selects(m.Place.Where, n.in.Labels) ||
		len(m.Place.Pinned) > 0 && !isPinnedTo(m, n) ||
		d != nil && (d.Policy == api.DiskPolicyGracefulRemove || m.Place.EachDisk && !module.Selects(m.Place.WhereDisk, d.Labels)) ||
		m.Place.Replicas > 0 && p.drainReason(n, pl, m) != ""
}

func isDraining(pl *api.BlueprintPlacement) bool { return pl.Drain != nil && !pl.Drain.Canceled }

// updateDrain starts, renews or cancels the drain of a placement that has not ended. unsettled
// means that another placement of the module is still departing.
func (p *plan) updateDrain(k *moduleState, r ref, unsettled bool) {
	n, pl := p.at(r)
	leaves := k.tasks.leaving[r] || isDraining(pl) && (k.desired == nil || p.mustLeave(n, pl, k.desired))
	if !leaves || pl.Since == 0 || !p.versionOf(pl).Drains() {
		p.cancelDrain(n, r.at)
		return
	}
	d, what := api.Drain{StartedAt: p.in.CreatedAt}, "must be drained before it is removed"
	if isDraining(pl) {
		d, what = *pl.Drain, "is asked again whether it is drained"
	} else if pl.Drain != nil { // the drain replaces a cancel command that may be running
		d.Request, d.Outdated = pl.Drain.Request, true
	}
	d.Outdated = d.Request != 0 && (d.Outdated || k.tasks.shrunk || unsettled || d.Request < pl.Since)
	canAsk := pl.Declared() && n.isReachable()
	switch {
	case canAsk && (d.Request == 0 || d.Outdated && !unsettled), pl.Declared() && pl.Drain != nil && pl.Drain.Canceled:
		if d.Request == 0 || !isDraining(pl) {
			what = "is draining"
		}
		d.Request, d.Outdated = n.bumpGeneration(), unsettled
	case isDraining(pl) && d == *pl.Drain:
		return
	case isDraining(pl):
		what = "has to confirm its drain again"
	}
	pl = n.editPlacement(r.at)
	pl.Drain = &d
	p.reportDone(n.subjectOf(pl), "%s on %s %s", pl.Name, n.title(), what)
}

// cancelDrain has the application undo the drain of a placement that stays, if it has one.
func (p *plan) cancelDrain(n *node, at int) {
	pl := &n.now.Placements[at]
	if pl.Drain == nil {
		return
	}
	var next *api.Drain
	switch {
	case pl.Drain.Request == 0 || p.versionOf(pl).Commands().Cancel == nil: // nothing to undo
	case !pl.Drain.Canceled:
		next = &api.Drain{StartedAt: p.in.CreatedAt, Request: n.bumpGeneration(), Canceled: true}
	default:
		if result := p.pollTask(n, pl, blueprint.DrainTask(pl.Drain)); !result.OK {
			p.reportWait(n.subjectOf(pl), "the drain of %s on %s is not undone yet%s", pl.Name, n.title(), reasonSuffix(result.Output))
			return
		}
	}
	what := "canceled"
	if pl.Drain.Canceled {
		what = "undone"
	}
	if pl.Drain.Request != 0 && pl.Declared() {
		n.bumpGeneration()
	}
	pl = n.editPlacement(at)
	pl.Drain = next
	p.reportDone(n.subjectOf(pl), "the drain of %s on %s is %s", pl.Name, n.title(), what)
}

// runsToDrain reports whether a node that is being removed has a placement to drain. Its stopped
// placements then start again, including those that the drain may depend on.
func (p *plan) runsToDrain(n *node) bool {
	return n.in.Policy == api.PolicyGracefulRemove && !n.isFrozen() && slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
		return !pl.HasEnded() && (p.needsDrain(&pl) || p.hasLocalGuest(&pl)) && p.moduleState(pl.Module).desired != nil
	})
}

// removeDrained drains and removes the placements that hold data on a node that is being removed.
// They go before its other placements, which their commands may need. It returns what the first
// one is waiting for, or "" once none is left.
func (p *plan) removeDrained(n *node) (first string) {
	for i := len(p.order) - 1; i >= 0 && first == ""; i-- { // dependents first
		k := p.order[i]
		for _, at := range n.selectPlacements(func(pl *api.BlueprintPlacement) bool {
			return pl.Module == k.name && !pl.HasEnded() && p.needsDrain(pl)
		}) {
			reason := p.stopPlacement(forHandOver, ref{n.index, at}, "it is drained, and its node is being removed")
			if pl := &n.now.Placements[at]; reason != "" {
				p.reportWait(n.subjectOf(pl), "%s cannot leave %s yet: %s", pl.Name, n.title(), reason)
				first = cmp.Or(first, pl.Name+" is still on it")
			} else if p.isBeingEmptied(n) {
				p.markUnavailable(n)
			}
		}
	}
	return first
}

// handOverOf returns the progress of a placement's drain or of its cancellation, or nil.
func (n *node) handOverOf(pl *api.BlueprintPlacement, in *Input) *api.HandOverStatus {
	if pl.Drain == nil || pl.HasEnded() {
		return nil
	}
	result, step := n.taskState(pl, blueprint.DrainTask(pl.Drain)), api.HandOverDraining
	if pl.Drain.Canceled {
		step = api.HandOverCanceling
	} else if result.OK {
		step = api.HandOverDrained
	}
	h := n.newHandOver(pl, step, result)
	h.Since = pl.Drain.StartedAt
	// An agent that has not even applied the request reports nothing.
	h.Stalled = h.Stalled || result.Output == awaitingAgent && n.seen() != nil && n.seen().Reconciled < pl.Drain.Request &&
		in.CreatedAt.Sub(h.Since) >= api.StallTime && in.CreatedAt.Sub(in.Parent.CreatedAt) >= api.StallTime
	return h
}

func (n *node) newHandOver(pl *api.BlueprintPlacement, step api.HandOverStep, result api.TaskResult) *api.HandOverStatus {
	return &api.HandOverStatus{Placement: pl.ID, Name: pl.Name, Module: pl.Module, Node: n.now.ID, NodeName: n.title(), Disk: pl.Disk, Step: step, Progress: result.Output, Stalled: result.Stalled}
}
