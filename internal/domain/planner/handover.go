package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// A placement whose module has an evacuate command is removed only after that command has just
// succeeded. Several placements may evacuate at once, but they are removed one at a time. Each
// removal invalidates the results of the others, because those may have relied on a copy in the
// removed placement.

// needsEvacuation reports whether the module's evacuate command must succeed for pl before pl is
// removed. If only the desired version has that command, and pl's version does not, the result is
// still true, and pl must be updated first. A replica is the exception: it may be replaced without
// being updated and evacuated.
func (p *plan) needsEvacuation(pl *api.BlueprintPlacement) bool {
	if pl.Since == 0 { // it has never started
		return false
	}
	return p.versionOf(pl).Evacuates() || p.moduleState(pl.Module).desired.Evacuates() && !p.isReplica(pl)
}

// handOverBlocker requests the evacuation of a module's placements at the given indexes of node n,
// if they need one. It returns the first reason why they cannot be removed yet, or "". No override
// skips this check.
func (p *plan) handOverBlocker(mod *moduleState, n *node, indexes ...int) (first string) {
	for _, at := range indexes {
		switch {
		case !p.needsEvacuation(&n.planned.Placements[at]):
		case mod.desired == nil:
			// Do not evacuate. The module's removal can still be canceled while its names are being withdrawn
			// from DNS, so its placements must keep their data.
			return "its module is being removed"
		default:
			first = cmp.Or(first, p.evacuationWait(mod, placementRef{n.index, at}))
		}
	}
	return first
}

// evacuationWait notes that placement r must be evacuated, for updateTasks to request. It returns
// what the evacuation waits for, or "" if it has succeeded and that result still counts.
func (p *plan) evacuationWait(mod *moduleState, r placementRef) string {
	if mod.tasks.leaving == nil {
		mod.tasks.leaving = map[placementRef]bool{}
	}
	mod.tasks.active = true
	mod.tasks.leaving[r] = true
	n, pl := p.resolve(r)
	// A stopped placement has to run for its evacuation. replicaSet.startSuspended does this for replicas.
	if pl.IsSuspended() && !p.isReplica(pl) {
		p.startSuspended(mod, r)
		_, pl = p.resolve(r) // starting may have copied the placement
	}
	if !p.versionOf(pl).Evacuates() {
		return fmt.Sprintf("it holds data, and must be updated to version %d before it can be evacuated",
			mod.desired.Version)
	}
	e := pl.Evacuation
	if e == nil || e.Canceled {
		e = &api.Evacuation{} // no request has been made yet, so no result can match
	}
	switch result := p.pollTask(n, pl, blueprint.EvacuationTask(e)); {
	case n.taskObstacle(pl) != "":
		return "it holds data and cannot be evacuated: " + result.Output
	case !result.OK:
		return "it is evacuating" + reasonSuffix(result.Output)
	}
	if reason := p.departureInProgress(mod); reason != "" {
		return "it is evacuated, but " + reason
	}
	// The result is stale if another placement has ended, or this one has restarted, since the request.
	if e.Outdated || mod.tasks.placementEnded || e.Request < pl.Since {
		return "it is evacuating: " + awaitingAgent + " again"
	}
	return ""
}

// cannotStartToEvacuate reports whether r, a stopped placement that startBlocker holds back, has to run
// for its evacuation while placements that stay are all the copies that the module may run. That
// follows a scale-down of an exclusive module, and waiting does not end it.
func (p *plan) cannotStartToEvacuate(mod *moduleState, r placementRef) bool {
	if !mod.tasks.leaving[r] || !mod.desired.IsExclusive() {
		return false
	}
	staying := 0
	for _, other := range mod.placements {
		if _, pl := p.resolve(other); runsInPlace(pl) && !mod.tasks.leaving[other] {
			staying++
		}
	}
	return staying >= mod.desired.Copies()
}

// departureInProgress looks for an ended placement of the module that the application may still count
// as a member, because the placement has not stopped or the module's forget command has not succeeded
// for it. It returns a message that says what to wait for, or "" if there is no such placement.
func (p *plan) departureInProgress(mod *moduleState) string {
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if !pl.HasEnded() {
			continue
		}
		// Do not wait for a lost placement whose node cannot confirm the stop.
		awaitsStop := !pl.StopConfirmed() && !n.hasLeftFleet()
		switch {
		case awaitsStop && (pl.State == api.PlacementRemoved || n.isReachable()):
			return n.nameOf(pl) + " on " + n.title() + " has to stop first"
		case pl.Forget != nil:
			return pl.Name + " has to be forgotten first"
		}
	}
	return ""
}

// mustLeave reports whether a placement's evacuation should continue although no step of this planning
// pass has asked to remove the placement. That is so if the placement still has a reason to leave its
// node, and the removal only waits for something else, such as a replacement that is briefly unhealthy.
// It is also so if the node's placements must not change, because canceling would be a change.
func (p *plan) mustLeave(n *node, pl *api.BlueprintPlacement, m *module.Module) bool {
	return n.mustKeepPlacements() || pl.State == api.PlacementMoving || p.isUnwanted(n, pl, m)
}

// isUnwanted reports whether an operator has asked for a placement of m to leave its node or disk.
func (p *plan) isUnwanted(n *node, pl *api.BlueprintPlacement, m *module.Module) bool {
	if n.input.Policy == api.PolicyGracefulRemove || !n.isSelected(pl, m) {
		return true
	}
	if d := n.disk(pl.Disk); d != nil && d.Policy == api.DiskPolicyGracefulRemove {
		return true
	}
	return m.Place.Replicas > 0 && p.departureReason(n, pl, m) != noDeparture
}

// isSelected reports whether the labels and pins of m select the node and the disk of a placement.
func (n *node) isSelected(pl *api.BlueprintPlacement, m *module.Module) bool {
	if d := n.disk(pl.Disk); d != nil && m.Place.EachDisk && !m.Place.WhereDisk.Matches(d.Labels) {
		return false
	}
	return selectsNode(m, n.input)
}

// matches reports whether s selects the node.
func (n *Node) matches(s module.Selector) bool {
	return s.MatchesNode(n.Labels, n.shortName(), n.Serial)
}

func selectsNode(m *module.Module, n *Node) bool {
	return n.matches(m.Place.Where) && (len(m.Place.Pinned) == 0 || slices.Contains(m.Place.Pinned, n.ID))
}

func isEvacuating(pl *api.BlueprintPlacement) bool {
	return pl.Evacuation != nil && !pl.Evacuation.Canceled
}

// updateEvacuation starts, renews or cancels the evacuation of a placement that has not ended.
// The argument otherDeparting says that an ended placement of the module has yet to stop, or awaits the
// module's forget command. Until then no evacuation result counts, because it may rely on a copy of the
// data in that placement.
func (p *plan) updateEvacuation(mod *moduleState, r placementRef, otherDeparting bool) {
	n, pl := p.resolve(r)
	leaves := mod.tasks.leaving[r]
	if !leaves && isEvacuating(pl) {
		leaves = mod.desired == nil || p.mustLeave(n, pl, mod.desired)
	}
	if !leaves || pl.Since == 0 || !p.versionOf(pl).Evacuates() {
		p.cancelEvacuation(n, r.at)
		return
	}

	e, what := api.Evacuation{StartedAt: p.input.CreatedAt}, "must be evacuated before it is removed"
	wasCanceled := pl.Evacuation != nil && pl.Evacuation.Canceled
	if isEvacuating(pl) {
		e, what = *pl.Evacuation, "is asked again whether it is evacuated"
	} else if wasCanceled { // the evacuation replaces a cancel command that may be running
		e.Request, e.Outdated = pl.Evacuation.Request, true
	}
	// A request is outdated once another placement departs, or this one restarts.
	isStale := mod.tasks.placementEnded || otherDeparting || e.Request < pl.Since
	e.Outdated = e.Request != 0 && (e.Outdated || isStale)

	// e.Request is the generation of the declaration that asks for the evacuation, or 0 before any does.
	needsRequest := e.Request == 0 || e.Outdated && !otherDeparting
	switch {
	case pl.Declared() && n.isReachable() && needsRequest,
		pl.Declared() && wasCanceled: // replace the cancel command even on an unreachable node
		if e.Request == 0 || !isEvacuating(pl) {
			what = "is evacuating"
		}
		e.Request = n.bumpGeneration()
		e.Outdated = otherDeparting
	case isEvacuating(pl) && e == *pl.Evacuation:
		return
	case isEvacuating(pl):
		what = "has to confirm its evacuation again"
	}
	pl = n.editPlacement(r.at)
	pl.Evacuation = &e
	p.reportDone(n.subjectOf(pl), evacuationAdvanced, pl.Name, n.title(), what)
}

// cancelEvacuation ends the evacuation of a placement that no longer has to leave, if it has one. It
// first runs the module's cancel command, if there is one, and waits for that to succeed.
func (p *plan) cancelEvacuation(n *node, at int) {
	pl := &n.planned.Placements[at]
	if pl.Evacuation == nil {
		return
	}
	var next *api.Evacuation
	switch {
	case pl.Evacuation.Request == 0 || p.versionOf(pl).Commands().Cancel == nil: // nothing to undo
	case !pl.Evacuation.Canceled:
		next = &api.Evacuation{StartedAt: p.input.CreatedAt, Request: n.bumpGeneration(), Canceled: true}
	default:
		if result := p.pollTask(n, pl, blueprint.EvacuationTask(pl.Evacuation)); !result.OK {
			p.reportWait(n.subjectOf(pl), evacuationUndoWaits, pl.Name, n.title(), reasonSuffix(result.Output))
			return
		}
	}
	what := "canceled"
	if pl.Evacuation.Canceled {
		what = "undone"
	}
	if pl.Evacuation.Request != 0 && pl.Declared() { // the command is in the node's declaration, which now changes
		n.bumpGeneration()
	}
	pl = n.editPlacement(at)
	pl.Evacuation = next
	p.reportDone(n.subjectOf(pl), evacuationEnded, pl.Name, n.title(), what)
}

// runsToEvacuate reports whether node n is being removed, and has a placement that must run to hand
// over its data, by an evacuation or a live migration. All its stopped placements then start again,
// because moving the data may depend on them.
func (p *plan) runsToEvacuate(n *node) bool {
	if n.input.Policy != api.PolicyGracefulRemove || n.isUnapproved() {
		return false
	}
	return n.anyPlacement(func(pl *api.BlueprintPlacement) bool {
		if pl.HasEnded() {
			return false
		}
		handsOverData := p.needsEvacuation(pl) || p.hasLocalGuest(pl)
		return handsOverData && p.moduleState(pl.Module).desired != nil
	})
}

// removeEvacuated evacuates and removes the placements with an evacuate command from a node that is
// being removed. They go before the node's other placements, which their commands may need. It
// returns a message that names the first such placement still on the node, or "" once none is left.
func (p *plan) removeEvacuated(n *node) (first string) {
	for _, mod := range slices.Backward(p.order) { // dependents first
		indexes := n.selectPlacements(func(pl *api.BlueprintPlacement) bool {
			return pl.Module == mod.name && !pl.HasEnded() && p.needsEvacuation(pl)
		})
		for _, at := range indexes {
			reason := p.stopPlacement(forHandOver, placementRef{n.index, at}, "it is evacuated, and its node is being removed")
			if reason != "" {
				pl := &n.planned.Placements[at]
				p.reportWait(n.subjectOf(pl), departureWaits, pl.Name, n.title(), reason)
				first = cmp.Or(first, n.nameOf(pl)+" is still on it")
			} else if p.isBeingEmptied(n) {
				p.markUnavailable(n)
			}
		}
		if first != "" {
			return first
		}
	}
	return ""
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
	// Normally the agent reports that the command makes no progress. It cannot if it has not applied the
	// declaration with the request, so detect that case here, from the ages of the evacuation and of the
	// parent blueprint.
	if n.awaitsResult(pl, task) && n.seen() != nil && n.seen().Reconciled < pl.Evacuation.Request {
		h.Stalled = min(in.CreatedAt.Sub(h.Since), in.CreatedAt.Sub(in.Parent.CreatedAt)) >= api.StallTime
	}
	return h
}

func (n *node) newHandOver(pl *api.BlueprintPlacement, step api.HandOverStep, result api.TaskResult) *api.HandOverStatus {
	return &api.HandOverStatus{
		Placement: pl.ID,
		Name:      pl.Name,
		Module:    pl.Module,
		Node:      n.planned.ID,
		NodeName:  n.title(),
		Disk:      pl.Disk,
		Step:      step,
		Progress:  result.Output,
		Stalled:   result.Stalled,
	}
}
