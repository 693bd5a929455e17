package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// confirmProgress advances a node's placements according to what its agent reports: reserved
// placements become placed, and removed placements become gone. It never moves a placement
// backwards, because the reports may be stale.
func (p *plan) confirmProgress(n *node) {
	p.dropCleaned(n)
	p.dropLeftData(n)
	n.up = make([]bool, len(n.planned.Placements))
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		n.up[at] = n.isAvailable(pl, at)
		if pl.Unverified != nil && pl.Declared() && !n.hasLeftFleet() {
			p.verifyPlacement(n, at)
		}
		if n.up[at] && pl.State != api.PlacementReserved {
			continue
		}
		switch {
		case n.hasLeftFleet(): // handled by handleExpunged
		case pl.Declared() && pl.InMigration(): // handled by followMigration
		case pl.Declared() && n.up[at]:
			p.markPlaced(n, at)
		case pl.Declared() && pl.State == api.PlacementReserved:
			reason, text := n.unavailability(pl, at)
			p.reportWait(n.subjectOf(pl).because(reason), notUpYet, pl.Name, n.title(), text)
		case pl.Declared():
			reason, text := n.unavailability(pl, at)
			p.reportNote(n.subjectOf(pl).because(reason), notAvailable, pl.Name, n.title(), text)
		case pl.StopPending():
			p.confirmGone(n, at)
		}
	}
	for at := range n.planned.Placements {
		if n.up[at] {
			p.retireFirst(n, at)
		}
	}
}

// IsFinished reports whether a placement is confirmed gone, has left no data behind, and has
// no pending forget command (which tells the application to drop the ended member).
func IsFinished(pl *api.BlueprintPlacement) bool {
	return pl.Gone() && pl.Forget == nil && !pl.LeftData()
}

// isCleaned reports whether nothing remains to be done for an ended placement.
func (p *plan) isCleaned(pl *api.BlueprintPlacement) bool {
	return IsFinished(pl) && p.input.Cleaned[pl.ID]
}

// dropCleaned removes from the blueprint those of the node's ended placements for which nothing remains
// to be done.
func (p *plan) dropCleaned(n *node) {
	isCleaned := func(pl api.BlueprintPlacement) bool { return p.isCleaned(&pl) }
	if len(p.input.Cleaned) == 0 || !slices.ContainsFunc(n.planned.Placements, isCleaned) {
		return
	}
	var kept []api.BlueprintPlacement
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; !isCleaned(*pl) {
			kept = append(kept, *pl)
		} else {
			p.reportDone(n.subjectOf(pl), placementCleanedUp, pl.Name, n.title())
		}
	}
	n.planned.Placements = kept
	n.copied, n.changed = true, true
}

// markPlaced marks a reserved placement as placed, because it has come up. If the placement is
// the destination of a live move, its resources change at that point. It therefore stays reserved while
// its node's declaration cannot be changed.
func (p *plan) markPlaced(n *node, at int) {
	m := p.versionOf(&n.planned.Placements[at])
	endsLiveMove := m.HasMoveResources() && n.planned.Placements[at].Replaces != ""
	if endsLiveMove && n.mustKeepPlacements() {
		return
	}
	pl := n.editPlacement(at)
	if endsLiveMove {
		pl.Since = n.bumpGeneration() // switch from the resources used during a live move to the normal ones
	}
	pl.State = api.PlacementPlaced
	p.reportDone(n.subjectOf(pl), placementUp, pl.Name, n.title())
}

// confirmGone completes a placement's stop or removal once the agent confirms it.
func (p *plan) confirmGone(n *node, at int) {
	pl, s := &n.planned.Placements[at], n.seen()
	pending, done := "is still being removed from", "is gone from"
	if pl.DeclaredStopped() {
		pending, done = "is still being stopped on", "has stopped on"
	}
	if s == nil || s.Reconciled < pl.AsOf { // the agent has not applied the declaration that stops the placement
		about := n.subjectOf(pl)
		if n.isReachable() && !pl.DeclaredStopped() {
			about = about.because(api.PlanBeingRemoved)
		}
		p.reportWait(about, endWaits, pl.Name, pending, n.title(), n.lagReason(pl.AsOf))
		return
	}
	// If the agent has reverted the removal of a network configuration, the node needs that configuration.
	// For a node that is leaving the fleet, count the placement as gone anyway, so that it can finish.
	if n.input.Policy == api.PolicyGracefulRemove && p.giveUpNetworkRemoval(n, at) {
		return
	}
	if r := n.revertOf(pl); r != nil && !pl.DeclaredStopped() { // an agent can revert a removal, but not a stop
		about := n.subjectOf(pl).because(api.PlanChangeReverted)
		if r.Retrying {
			p.reportWait(about, endWaits, pl.Name, pending, n.title(), describeRevert(r))
		} else {
			p.reportNeed(about, api.AttentionApplyFailed, retryRemedy(n.planned.ID),
				endWaits, pl.Name, pending, n.title(), describeRevert(r))
		}
		return
	}
	// Wait while the agent still reports the placement. The exception is a removed module whose
	// workloads something else on the node has taken over: no replacement will start, so they cannot run
	// twice.
	if leftover := s.findPlacement(pl.ID, at); leftover != nil && (!leftover.Shared || p.moduleState(pl.Module).desired != nil) {
		detail := reasonSuffix(leftover.Reason)
		if leftover.CanGiveUp == "" {
			p.reportWait(n.subjectOf(pl), endStillReported, pl.Name, pending, n.title(), detail)
		} else {
			giveUp := remedy{"if that cannot be repaired, give it up", resource.GiveUpCommand(n.planned.ID, leftover.CanGiveUp)}
			p.reportNeed(n.subjectOf(pl), api.AttentionApplyFailed, giveUp, endStillReported, pl.Name, pending, n.title(), detail)
		}
		return
	}
	pl = n.editPlacement(at)
	p.advanceRunState(n, pl, lifecycle.ConfirmPlacement)
	p.reportDone(n.subjectOf(pl), endConfirmed, pl.Name, done, n.title())
}

// handleExpunged ends all placements on an expunged or decommissioned node, and those
// on an expunged disk.
func (p *plan) handleExpunged(n *node) {
	if n.hasLeftFleet() {
		p.expungeNode(n)
		return
	}
	if n.mustKeepPlacements() {
		return
	}
	for i := range n.input.Disks {
		if d := &n.input.Disks[i]; d.Policy == api.DiskPolicyExpunged {
			p.expungeDisk(n, d)
		}
	}
}

// expungeNode ends the placements of a node that has left the fleet, and decommissions the node and
// its departing disks in the blueprint.
func (p *plan) expungeNode(n *node) {
	wasRemoved := n.input.Policy == api.PolicyGracefulRemove // the agent has already removed everything
	for at := range n.planned.Placements {
		switch pl := &n.planned.Placements[at]; {
		case pl.Gone():
			continue
		case pl.HasEnded():
		case wasRemoved && !blueprint.HasData(pl, p.versionOf(pl)):
			p.reportDone(n.subjectOf(pl), removedWithNode, pl.Name, n.title())
			p.endPlacement(n, at, api.PlacementRemoved)
		default:
			p.markLost(n, at, "with its node")
		}
		// Mark the placement as gone. If it must not run twice, this waits for evidence that it has stopped.
		p.releaseIfFenced(n, at)
	}
	for i := range n.planned.Disks {
		if !n.planned.Disks[i].Ready {
			n.editDisk(i).Ready = true
		}
	}
	if n.planned.State != api.NodeDecommissioned {
		n.planned.State, n.changed = api.NodeDecommissioned, true
		reason := "expunged"
		if n.input.Policy != api.PolicyExpunged {
			reason = "removed"
		}
		p.reportDone(subject{node: n.planned.ID}, lostNodeDecommissioned, n.title(), reason)
	}
}

// markLost records the unplanned loss of a placement. The last argument completes the report's
// sentence "... is lost", as in "with its node".
func (p *plan) markLost(n *node, at int, how string) {
	pl := n.editPlacement(at)
	p.reportDone(n.subjectOf(pl), placementLost, pl.Name, n.title(), how)
	p.endPlacement(n, at, api.PlacementLost)
}

// endPlacement gives a placement its final state, removed or lost, and takes it out of its node's
// declaration.
func (p *plan) endPlacement(n *node, at int, state api.PlacementState) {
	p.markDown(n, at)
	pl := n.editPlacement(at)
	wasDeclared := pl.Declared()
	pl.State, pl.Unverified = state, nil
	pl.AbandonedFor, pl.AbandonedPath = 0, false
	// Abandoned lists the placement's data as left behind. Keep it set only if that data still exists on
	// a node of the fleet.
	pl.Abandoned = pl.Abandoned && state == api.PlacementRemoved && !n.hasLeftFleet()
	switch {
	case wasDeclared:
		pl.AsOf = n.bumpGeneration()
		p.moduleState(pl.Module).markChanged(n.index)
	case pl.DeclaredStopped():
		pl.AsOf = n.bumpGeneration()
	}
	event := lifecycle.RemovePlacement
	if pl.RunState == api.RunPaused && (n.hasLeftFleet() || !n.isReachable()) {
		// The placement is known to be stopped, so do not wait for a node that cannot confirm its removal.
		event = lifecycle.DiscardPlacement
	}
	p.advanceRunState(n, pl, event)
	p.endTasks(n, pl)
}

// expungeDisk marks the placements on a disk as lost. A placement that used it only as
// its transient (scratch) disk restarts with another disk of the same node, if one has space.
func (p *plan) expungeDisk(n *node, d *Disk) {
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		if pl.HasEnded() {
			continue
		}
		switch {
		case pl.Disk == d.ID:
			p.markLost(n, at, "with its disk "+d.title())
		case pl.Transient != d.ID:
		case p.otherTransient(n, pl) == "":
			p.markLost(n, at, "with its transient disk "+d.title()+"; no other disk on the node has enough space")
		default:
			p.switchTransient(forCatchUp, n, at, p.otherTransient(n, pl), "its transient disk "+d.title()+" is expunged")
		}
	}
}

// otherTransient returns another transient (scratch) disk of node n with space for pl, or "".
func (p *plan) otherTransient(n *node, pl *api.BlueprintPlacement) string {
	m := p.versionOf(pl)
	if m == nil {
		return ""
	}
	return p.findDisk(n, m, module.TransientDisk, pl.Disk)
}

// switchTransient restarts a placement with another transient (scratch) disk, or returns what the restart
// waits for. reason is the explanation for the report.
func (p *plan) switchTransient(cause stopCause, n *node, at int, disk, reason string) stopWait {
	if !n.planned.Placements[at].IsSuspended() {
		if w := p.requestStop(stop{cause: cause, n: n, indexes: []int{at}}); w.reason != "" {
			return w
		}
	}
	pl := n.editPlacement(at)
	pl.Transient, pl.TransientIdentity = disk, n.diskIdentity(disk)
	if pl.DeclaredStopped() { // it is not restarted, but its declaration changes
		n.bumpGeneration()
	}
	p.reportDone(n.subjectOf(pl), restartedOnOtherDisk, pl.Name, n.title(), n.diskTitle(disk), reason)
	return stopWait{}
}
