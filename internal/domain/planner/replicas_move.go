package planner

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// strandedAfter is how long the node of a replacement that may be running must be silent before the move
// is given up. A restart of the agent disconnects a node for less.
const strandedAfter = 15 * time.Second

// destinationWait returns why an exclusive placement must not rely on starting on node n now, or "". The
// node may have died unnoticed, and a start that was declared there can be taken back only by fencing it.
func (p *plan) destinationWait(n *node) string {
	switch {
	case !n.isApprovedAndConnected():
		return n.lagReason(0)
	case n.input.Held, n.hasFreshProbe(): // a held node answers no probes, and may already run the placement
		return ""
	}
	p.requestProbe(n)
	return "waiting for its agent to respond"
}

// discardStranded removes the new replicas whose node has disconnected since it was chosen, if that is
// safe. The planner then chooses again, which may be the node that the replica came from.
func (p *plan) discardStranded(mod *moduleState) {
	s := &replicaSet{p: p, mod: mod}
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		isCutOff := !n.mustKeepPlacements() && n.input.Disconnected && !n.awaitsRecovery()
		if isCutOff && !pl.HasEnded() && s.isStranded(r) {
			p.stopPlacement(forDiscard, r, "its node disconnected before it could take over")
		}
	}
}

// isStranded reports whether replica r, whose node is disconnected, should be given up.
func (s *replicaSet) isStranded(r placementRef) bool {
	n, pl := s.p.resolve(r)
	switch {
	case pl.RunState == api.RunUnstarted:
		return s.mod.desired.IsExclusive() || s.isActiveReplacement(pl)
	case s.p.isExclusive(pl), !s.isActiveReplacement(pl):
		return false // an exclusive replica may be running
	case s.mod.isRollingOut() && s.mod.isUpdated(pl) && s.p.changesWorkload(&s.mod.moduleRollout):
		return false // the new version may have silenced the node, so it must not be tried on the next one
	}
	hasNoData := !s.p.isProtected(s.mod, pl) || isInFirstStart(pl) && s.isArriving(r)
	return hasNoData && s.p.hasMissed(n.input.LastContact, strandedAfter)
}

// replaceDeparting creates the replacement of a departing replica, or reports why no node can take it.
func (s *replicaSet) replaceDeparting(d *departingReplica) {
	n, pl := s.p.resolve(d.placementRef)
	if d.reason == moveRequested {
		// Nothing else rules out the replica's own node if the module allows two replicas on one. Other new
		// replicas may still go there, so this chooser serves only for the one replacement.
		s.chooser = s.p.newChooser(s.mod, s.mod.startVersion, s.staying, true, func(other *node) rejection {
			if other == n {
				return isBeingLeft
			}
			return other.staleDataReason(s.mod.name)
		})
		defer func() { s.chooser = nil }()
	}
	if s.needsDesiredVersion(d) {
		s.chooser = s.p.newChooser(s.mod, s.mod.desired, s.staying, true, nil)
		defer func() { s.chooser = nil }()
		// Each replica that stays has the desired version, or can try it in place.
		isCanary := !s.mod.isOnHold() && len(s.staying) < s.mod.desired.Rollout.CanarySize()
		destination, fits := s.chooser.next()
		if fits && s.mod.isEarly(&s.p.nodes[destination]) {
			s.p.reportWait(n.subjectOf(pl), departureWaits, pl.Name, n.title(), s.p.groupWait(&s.mod.moduleRollout, &s.p.nodes[destination]))
			return
		}
		if fits && !isCanary {
			s.p.reportWait(n.subjectOf(pl), departureWaits, pl.Name, n.title(), s.mod.paceReason())
			return
		}
	}
	replacement := s.addReplica(pl, "it replaces "+pl.Name+" on "+n.title()+": "+d.reason.String())
	if replacement == nil {
		s.reportUnmoved(d)
		s.cancelMove(d.placementRef)
	}
}

// needsDesiredVersion reports whether a replica that the desired version no longer selects can be replaced only by
// that version, although it is not proven yet, because the version for new replicas fits none of the selected nodes.
func (s *replicaSet) needsDesiredVersion(d *departingReplica) bool {
	if d.reason != labelsLost || s.mod.startVersion == s.mod.desired {
		return false
	}
	_, fits := s.nodeChooser().next()
	return !fits
}

// leavesFirst reports whether a departing replica leaves although its replacement is not up. That wait
// protects the replica's clients, so it does not apply to a replica that serves nobody, or after an operator's
// override. requestStop still protects the replica's data, and startBlocker still needs its confirmed stop.
func (s *replicaSet) leavesFirst(d departingReplica) bool {
	n, pl := s.p.resolve(d.placementRef)
	switch {
	case d.reason == oldVersion:
		return false // the new version may be at fault, and then this replica is the one to keep
	case d.reason == nodeRemoved && n.isForced(), d.reason == labelsLost && s.mod.isForced():
		return true
	case s.p.isProtected(s.mod, pl):
		return d.reason != nodeDrained && s.isBrokenMember(d)
	case d.reason == nodeDrained && n.isForced() && s.hasMoveResources(pl):
		return true // if it stopped in place, its replacement would wait for the hand-over
	case pl.IsSuspended():
		return d.reason != nodeDrained && !blueprint.MayRun(pl) // a stopped replica is not in the way of a drain
	}
	return n.isKnownDown(d.at)
}

// isKnownDown reports whether the node's connected agent has found that its placement at the given index does not serve.
func (n *node) isKnownDown(at int) bool { return n.isUnhealthy(at) && !n.isDoubtful(at) }

// isBrokenMember reports whether a departing replica is a cluster member that is known to be down, while
// enough other members are up. Such a replica leaves without waiting for its replacement, because a
// cluster may admit no new member until the broken one has been taken out. The checks of its data still apply.
func (s *replicaSet) isBrokenMember(d departingReplica) bool {
	n, pl := s.p.resolve(d.placementRef)
	m := s.p.versionOf(pl)
	isMember := m.Evacuates() || m.Commands().Forget != nil
	if !isMember || !n.isKnownDown(d.at) {
		return false
	}
	if pl.Unverified != nil && s.p.verificationFailure(m, n, d.at) == "" {
		return false // it is still starting
	}
	return s.mod.available >= max(1, s.mod.pace().Minimum)
}

// leavesWithoutSpare reports whether a departing replica leaves even if no node can take a replacement.
// Otherwise a node with a broken member could not be removed in order to be added again. In a drain, such a
// replica stops in place instead.
func (s *replicaSet) leavesWithoutSpare(d departingReplica) bool {
	isHardwareRemoved := d.reason == nodeRemoved || d.reason == diskRemoved || d.reason == transientDiskRemoved
	return isHardwareRemoved && s.leavesFirst(d)
}

// reportUnmoved reports a departing replica for which no other node has room. That is only a note if
// its node is being drained and the replica can stop in place instead. Otherwise it is a refusal.
func (s *replicaSet) reportUnmoved(d *departingReplica) {
	n, pl := s.p.resolve(d.placementRef)
	needsCopy := s.p.isProtected(s.mod, pl) && !s.isBrokenMember(*d) // the lack of room may be why its data cannot leave
	if s.leavesWithoutSpare(*d) && !needsCopy {
		return
	}
	shortage := s.chooser.explainShortage()
	skipsBudget := pl.IsSuspended() || n.isKnownDown(d.at) || n.isForced()
	stopsInPlace := skipsBudget || s.mod.pace().Minimum < s.mod.desired.Place.Replicas
	if d.reason == nodeDrained && stopsInPlace {
		s.p.reportNote(n.subjectOf(pl).because(api.PlanStopsInPlace), stopsInPlaceForDrain, pl.Name, n.title(), shortage)
		forecast(s.p.report.Notes, willStopInPlace, pl.Name, s.p.drainPurpose(n))
		return
	}
	s.p.reportRefusal(s.chooser.withShortageReason(n.subjectOf(pl)), moveLacksNode, pl.Name, n.title(), d.reason, shortage)
}

// stopsInPlaceForReboot reports whether a replica on a rebooting node should stop in place instead of
// moving. It should if the module can spare one replica, and the move would put the replica in a more
// crowded group of nodes, such as a rack. The planner never rebalances replicas by itself, so the uneven
// spread would outlast the reboot.
func (s *replicaSet) stopsInPlaceForReboot(d *departingReplica) bool {
	n := &s.p.nodes[d.node]
	if !n.rebooting || d.reason != nodeDrained {
		return false
	}
	canSpareOne := s.mod.pace().Minimum < s.mod.desired.Place.Replicas
	return canSpareOne && s.nodeChooser().crowdsGroup(n)
}
