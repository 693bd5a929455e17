package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// confirmProgress advances placements according to what the agents report: reserved
// ones become placed and removed ones become gone. It never moves one backwards,
// because the reports may be stale.
func (p *plan) confirmProgress(n *node) {
	p.dropCleaned(n)
	p.dropLeftData(n)
	n.up = make([]bool, len(n.now.Placements))
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if n.up[at] = n.isAvailable(pl, at); pl.Unverified != nil && pl.Declared() && !n.isGone() {
			p.verifyPlacement(n, at)
		}
		if n.up[at] && pl.State != api.PlacementReserved {
			continue
		}
		switch {
		case n.isGone(): // handled by handleExpunged
		case pl.Declared() && pl.InMigration(): // handled by followMigration
		case pl.Declared() && n.up[at]:
			p.markPlaced(n, at)
		case pl.Declared() && pl.State == api.PlacementReserved:
			reason, text := n.unavailability(pl, at)
			p.reportWait(n.subjectOf(pl).because(reason), "%s on %s is not up yet: %s", pl.Name, n.title(), text)
		case pl.Declared():
			reason, text := n.unavailability(pl, at)
			p.reportNote(n.subjectOf(pl).because(reason), "%s on %s is not available: %s", pl.Name, n.title(), text)
		case pl.StopPending():
			p.confirmGone(n, at)
		}
	}
}

// IsFinished reports whether a placement is gone, is forgotten by its application, and has left no data.
func IsFinished(pl *api.BlueprintPlacement) bool {
	return pl.Gone() && pl.Forget == nil && !pl.LeftData()
}

// isCleaned reports whether nothing remains to be done for an ended placement.
func (p *plan) isCleaned(pl *api.BlueprintPlacement) bool {
	return IsFinished(pl) && p.in.Cleaned[pl.ID]
}

// dropCleaned removes placements that are gone and cleaned up.
func (p *plan) dropCleaned(n *node) {
	clean := func(pl api.BlueprintPlacement) bool { return p.isCleaned(&pl) }
	if len(p.in.Cleaned) == 0 || !slices.ContainsFunc(n.now.Placements, clean) {
		return
	}
	var left []api.BlueprintPlacement
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; !clean(*pl) {
			left = append(left, *pl)
		} else {
			p.reportDone(n.subjectOf(pl), "%s on %s is cleaned up and dropped from the blueprint", pl.Name, n.title())
		}
	}
	n.now.Placements, n.copied, n.changed = left, true, true
}

// markPlaced marks a reserved placement as placed.
func (p *plan) markPlaced(n *node, at int) {
	m := p.versionOf(&n.now.Placements[at])
	arrived := m.HasMoveResources() && n.now.Placements[at].Replaces != ""
	if arrived && n.keepsPlacements() {
		return
	}
	pl := n.editPlacement(at)
	if arrived {
		pl.Since = n.bumpGeneration() // switch from the resources used during a live move to the module's own
	}
	pl.State = api.PlacementPlaced
	p.reportDone(n.subjectOf(pl), "%s on %s is up", pl.Name, n.title())
}

// confirmGone completes a placement's stop or removal once the agent confirms it.
func (p *plan) confirmGone(n *node, at int) {
	pl, s := &n.now.Placements[at], n.seen()
	pending, done := "is still being removed from", "is gone from"
	if pl.DeclaredStopped() {
		pending, done = "is still being stopped on", "has stopped on"
	}
	if s == nil || s.Reconciled < pl.AsOf {
		p.reportWait(n.subjectOf(pl), "%s %s %s: %s", pl.Name, pending, n.title(), n.lagReason(pl.AsOf))
		return
	}
	if n.in.Policy == api.PolicyGracefulRemove && p.abandonNetworkRemoval(n, at) { // it needs that network to leave the fleet
		return
	}
	if r := n.revertOf(pl); r != nil && !pl.DeclaredStopped() { // a stop is never reverted
		about := n.subjectOf(pl).because(api.PlanChangeReverted)
		if text := pl.Name + " " + pending + " " + n.title() + ": " + describeRevert(r); r.Retrying {
			p.reportWait(about, "%s", text)
		} else {
			p.reportNeed(about, api.AttentionApplyFailed, resource.RetryCommand(n.now.ID), "%s; to try again", text)
		}
		return
	}
	// Nothing replaces the placement of a removed module, so another may take over its workloads.
	if left := s.findPlacement(pl.ID, at); left != nil && (!left.Shared || p.moduleState(pl.Module).desired != nil) {
		text := fmt.Sprintf("%s %s %s: the agent still reports it%s", pl.Name, pending, n.title(), reasonSuffix(left.Reason))
		if left.CanGiveUp == "" {
			p.reportWait(n.subjectOf(pl), "%s", text)
		} else {
			command := resource.GiveUpCommand(n.now.ID, left.CanGiveUp)
			p.reportNeed(n.subjectOf(pl), api.AttentionApplyFailed, command, "%s; if that cannot be repaired, give it up", text)
		}
		return
	}
	pl = n.editPlacement(at)
	p.advanceRunState(n, pl, lifecycle.ConfirmPlacement)
	p.reportDone(n.subjectOf(pl), "%s %s %s", pl.Name, done, n.title())
}

// handleExpunged ends all placements on an expunged or decommissioned node, and those
// on an expunged disk.
func (p *plan) handleExpunged(n *node) {
	if n.isGone() {
		p.expungeNode(n)
		return
	}
	if n.keepsPlacements() {
		return
	}
	for i := range n.in.Disks {
		if d := &n.in.Disks[i]; d.Policy == api.DiskPolicyExpunged {
			p.expungeDisk(n, d)
		}
	}
}

func (p *plan) expungeNode(n *node) {
	left := n.in.Policy == api.PolicyGracefulRemove // the agent has already removed everything
	for at := range n.now.Placements {
		switch pl := &n.now.Placements[at]; {
		case pl.Gone():
			continue
		case pl.HasEnded():
		case left && !blueprint.HasData(pl, p.versionOf(pl)):
			p.reportDone(n.subjectOf(pl), "%s on %s is removed: its node has left the fleet", pl.Name, n.title())
			p.endPlacement(n, at, api.PlacementRemoved)
		default:
			p.markLost(n, at, "with its node")
		}
		p.releaseIfFenced(n, at)
	}
	for i := range n.now.Disks {
		if d := &n.now.Disks[i]; !d.Ready {
			n.editDisk(i).Ready = true
		}
	}
	if n.now.State != api.NodeDecommissioned {
		n.now.State, n.changed = api.NodeDecommissioned, true
		reason := "expunged"
		if n.in.Policy != api.PolicyExpunged {
			reason = "removed"
		}
		p.reportDone(subject{node: n.now.ID}, "node %s is %s and decommissioned: it gets no more declarations", n.title(), reason)
	}
}

// markLost records the unplanned loss of a placement.
func (p *plan) markLost(n *node, at int, how string) {
	pl := n.editPlacement(at)
	p.reportDone(n.subjectOf(pl), "%s on %s is lost %s", pl.Name, n.title(), how)
	p.endPlacement(n, at, api.PlacementLost)
}

// endPlacement removes a placement from its node's declaration.
func (p *plan) endPlacement(n *node, at int, state api.PlacementState) {
	p.markDown(n, at)
	pl := n.editPlacement(at)
	declared := pl.Declared()
	pl.State, pl.Unverified, pl.AbandonedFor, pl.AbandonedPath = state, nil, 0, false
	pl.Abandoned = pl.Abandoned && state == api.PlacementRemoved && !n.isGone()
	switch {
	case declared:
		pl.AsOf = n.bumpGeneration()
		p.moduleState(pl.Module).markChanged(n.index)
	case pl.DeclaredStopped():
		pl.AsOf = n.bumpGeneration()
	}
	event := lifecycle.RemovePlacement
	if pl.RunState == api.RunPaused && (n.isGone() || !n.isReachable()) {
		event = lifecycle.DiscardPlacement // it stays stopped on a node that cannot confirm its removal
	}
	p.advanceRunState(n, pl, event)
	p.endTasks(n, pl)
}

// expungeDisk marks the placements on a disk as lost. A placement that used it only as
// its transient disk restarts with another disk of the same node, if one has space.
func (p *plan) expungeDisk(n *node, d *Disk) {
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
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

// switchTransient restarts a placement with another transient disk.
func (p *plan) switchTransient(cause stopCause, n *node, at int, disk, reason string) (w stopWait) {
	if !n.now.Placements[at].IsSuspended() {
		w = p.requestStop(stop{cause: cause, n: n, at: []int{at}})
	}
	if w.reason == "" {
		pl := n.editPlacement(at)
		if pl.Transient, pl.TransientIdentity = disk, n.diskIdentity(disk); pl.DeclaredStopped() {
			n.bumpGeneration()
		}
		p.reportDone(n.subjectOf(pl), "%s on %s is restarted on disk %s: %s", pl.Name, n.title(), n.diskTitle(disk), reason)
	}
	return w
}
