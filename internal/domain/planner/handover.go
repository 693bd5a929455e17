package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// A placement whose module has an evacuate command is removed only while that command succeeds. Several
// may evacuate at once, but they leave one at a time, and each departure outdates the answers of
// the others, which may have relied on the one that left.

// needsEvacuation reports whether pl must be evacuated before it is removed. If only the desired version
// has an evacuate command, it must be updated first. A replica need not be, because it may be replaced instead.
func (p *plan) needsEvacuation(pl *api.BlueprintPlacement) bool {
	return pl.Since > 0 && (p.versionOf(pl).Evacuates() || p.moduleState(pl.Module).desired.Evacuates() && !p.isReplica(pl))
}

// handOverBlocker has the given placements of a module evacuated, and returns why the application
// is not safe without them yet, or "". No override skips this check.
func (p *plan) handOverBlocker(k *moduleState, n *node, selected ...int) (first string) {
	for _, at := range selected {
		switch {
		case !p.needsEvacuation(&n.now.Placements[at]):
		case k.desired == nil: // while it leaves DNS, the module may return, and then needs its data
			return "its module is being removed"
		default:
			first = cmp.Or(first, p.evacuationWait(k, ref{n.index, at}))
		}
	}
	return first
}

func (p *plan) evacuationWait(k *moduleState, r ref) string {
	if k.tasks.leaving == nil {
		k.tasks.leaving = map[ref]bool{}
	}
	k.tasks.active, k.tasks.leaving[r] = true, true
	n, pl := p.at(r)
	if pl.IsSuspended() && !p.isReplica(pl) && p.startSuspended(k, r) { // service.startSuspended starts replicas
		_, pl = p.at(r)
	}
	if !p.versionOf(pl).Evacuates() {
		return fmt.Sprintf("it holds data, and must be updated to version %d before it can be evacuated", k.desired.Version)
	}
	d := pl.Evacuation
	if d == nil || d.Canceled {
		d = &api.Evacuation{}
	}
	switch result := p.pollTask(n, pl, blueprint.EvacuationTask(d)); {
	case n.taskObstacle(pl) != "":
		return "it holds data and cannot be evacuated: " + result.Output
	case !result.OK:
		return "it is evacuating" + reasonSuffix(result.Output)
	}
	if reason := p.departureInProgress(k); reason != "" {
		return "it is evacuated, but " + reason
	}
	if d.Outdated || k.tasks.shrunk || d.Request < pl.Since {
		return "it is evacuating: " + awaitingAgent + " again"
	}
	return ""
}

// departureInProgress returns which ended placement of a module the application may still be
// counting on, or "".
func (p *plan) departureInProgress(k *moduleState) string {
	for _, r := range k.all {
		switch n, pl := p.at(r); {
		case !pl.HasEnded():
		case !pl.StopConfirmed() && !n.isGone() && (pl.State == api.PlacementRemoved || n.isReachable()):
			return pl.Name + " on " + n.title() + " has to stop first"
		case pl.Forget != nil:
			return pl.Name + " has to be forgotten first"
		}
	}
	return ""
}

// mustLeave reports whether a placement has a lasting reason to leave. Its evacuation goes on while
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
		m.Place.Replicas > 0 && p.departureReason(n, pl, m) != noDeparture
}

func isEvacuating(pl *api.BlueprintPlacement) bool {
	return pl.Evacuation != nil && !pl.Evacuation.Canceled
}

// updateEvacuation starts, renews or cancels the evacuation of a placement that has not ended. unsettled
// means that another placement of the module is still departing.
func (p *plan) updateEvacuation(k *moduleState, r ref, unsettled bool) {
	n, pl := p.at(r)
	leaves := k.tasks.leaving[r] || isEvacuating(pl) && (k.desired == nil || p.mustLeave(n, pl, k.desired))
	if !leaves || pl.Since == 0 || !p.versionOf(pl).Evacuates() {
		p.cancelEvacuation(n, r.at)
		return
	}
	d, what := api.Evacuation{StartedAt: p.in.CreatedAt}, "must be evacuated before it is removed"
	if isEvacuating(pl) {
		d, what = *pl.Evacuation, "is asked again whether it is evacuated"
	} else if pl.Evacuation != nil { // the evacuation replaces a cancel command that may be running
		d.Request, d.Outdated = pl.Evacuation.Request, true
	}
	d.Outdated = d.Request != 0 && (d.Outdated || k.tasks.shrunk || unsettled || d.Request < pl.Since)
	canAsk := pl.Declared() && n.isReachable()
	switch {
	case canAsk && (d.Request == 0 || d.Outdated && !unsettled), pl.Declared() && pl.Evacuation != nil && pl.Evacuation.Canceled:
		if d.Request == 0 || !isEvacuating(pl) {
			what = "is evacuating"
		}
		d.Request, d.Outdated = n.bumpGeneration(), unsettled
	case isEvacuating(pl) && d == *pl.Evacuation:
		return
	case isEvacuating(pl):
		what = "has to confirm its evacuation again"
	}
	pl = n.editPlacement(r.at)
	pl.Evacuation = &d
	p.reportDone(n.subjectOf(pl), "%s on %s %s", pl.Name, n.title(), what)
}

// cancelEvacuation has the application undo the evacuation of a placement that stays, if it has one.
func (p *plan) cancelEvacuation(n *node, at int) {
	pl := &n.now.Placements[at]
	if pl.Evacuation == nil {
		return
	}
	var next *api.Evacuation
	switch {
	case pl.Evacuation.Request == 0 || p.versionOf(pl).Commands().Cancel == nil: // nothing to undo
	case !pl.Evacuation.Canceled:
		next = &api.Evacuation{StartedAt: p.in.CreatedAt, Request: n.bumpGeneration(), Canceled: true}
	default:
		if result := p.pollTask(n, pl, blueprint.EvacuationTask(pl.Evacuation)); !result.OK {
			p.reportWait(n.subjectOf(pl), "the evacuation of %s on %s is not undone yet%s", pl.Name, n.title(), reasonSuffix(result.Output))
			return
		}
	}
	what := "canceled"
	if pl.Evacuation.Canceled {
		what = "undone"
	}
	if pl.Evacuation.Request != 0 && pl.Declared() {
		n.bumpGeneration()
	}
	pl = n.editPlacement(at)
	pl.Evacuation = next
	p.reportDone(n.subjectOf(pl), "the evacuation of %s on %s is %s", pl.Name, n.title(), what)
}

// runsToEvacuate reports whether a node that is being removed has a placement to evacuate. Its stopped
// placements then start again, including those that the evacuation may depend on.
func (p *plan) runsToEvacuate(n *node) bool {
	return n.in.Policy == api.PolicyGracefulRemove && !n.isFrozen() && slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
		return !pl.HasEnded() && (p.needsEvacuation(&pl) || p.hasLocalGuest(&pl)) && p.moduleState(pl.Module).desired != nil
	})
}

// removeEvacuated evacuates and removes the placements that hold data on a node that is being removed.
// They go before its other placements, which their commands may need. It returns what the first
// one is waiting for, or "" once none is left.
func (p *plan) removeEvacuated(n *node) (first string) {
	for i := len(p.order) - 1; i >= 0 && first == ""; i-- { // dependents first
		k := p.order[i]
		for _, at := range n.selectPlacements(func(pl *api.BlueprintPlacement) bool {
			return pl.Module == k.name && !pl.HasEnded() && p.needsEvacuation(pl)
		}) {
			reason := p.stopPlacement(forHandOver, ref{n.index, at}, "it is evacuated, and its node is being removed")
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

// handOverOf returns the progress of a placement's evacuation or of its cancellation, or nil.
func (n *node) handOverOf(pl *api.BlueprintPlacement, in *Input) *api.HandOverStatus {
	if pl.Evacuation == nil || pl.HasEnded() {
		return nil
	}
	task := blueprint.EvacuationTask(pl.Evacuation)
	result, step := n.taskState(pl, task), api.HandOverEvacuating
	if pl.Evacuation.Canceled {
		step = api.HandOverCanceling
	} else if result.OK {
		step = api.HandOverEvacuated
	}
	h := n.newHandOver(pl, step, result)
	h.Since = pl.Evacuation.StartedAt
	// An agent that has not even applied the request reports nothing.
	if n.awaitsResult(pl, task) && n.seen() != nil && n.seen().Reconciled < pl.Evacuation.Request {
		h.Stalled = min(in.CreatedAt.Sub(h.Since), in.CreatedAt.Sub(in.Parent.CreatedAt)) >= api.StallTime
	}
	return h
}

func (n *node) newHandOver(pl *api.BlueprintPlacement, step api.HandOverStep, result api.TaskResult) *api.HandOverStatus {
	return &api.HandOverStatus{Placement: pl.ID, Name: pl.Name, Module: pl.Module, Node: n.now.ID, NodeName: n.title(), Disk: pl.Disk, Step: step, Progress: result.Output, Stalled: result.Stalled}
}
