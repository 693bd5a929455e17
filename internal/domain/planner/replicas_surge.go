package planner

import (
	"slices"

	"muster.internal/api"
)

// surgingRollout returns the rollout that updates replica pl by starting a replacement first, or nil.
func (p *plan) surgingRollout(mod *moduleState, pl *api.BlueprintPlacement) *moduleRollout {
	for _, mr := range mod.rollouts() {
		if p.updatesBySurge(mr, pl) {
			return mr
		}
	}
	return nil
}

// surgeUpdate updates outdated replicas by starting their replacements first. It creates replacements with
// the desired version for as many of the given replicas as the rollout allows. The replacements go to the
// nodes with the fewest replicas, not counting the replicas that are being replaced.
func (s *replicaSet) surgeUpdate(mr *moduleRollout, old []placementRef) {
	p, mod := s.p, s.mod
	s.updating, s.surging = mr.changesVersion(), mr

	// Select all replicas to replace before placing any replacement, so that the choice of nodes does not
	// count them as staying.
	replaced := map[placementRef]bool{}
	for _, r := range old {
		n, pl := p.resolve(r)
		switch {
		case n.mustKeepPlacements(): // the node is missing or its declaration is invalid, which is already reported
		case n.isUnapproved():
			p.reportWait(mr.subjectOf(n, pl), updateAwaitsApproval, pl.Name, n.title(), pl.Version)
		case p.departureReason(n, pl, mod.desired) != noDeparture: // placeReplicas is already moving it
		case len(s.staying) > mod.desired.Place.Replicas:
			p.reportWait(mr.subjectOf(n, pl), updateAwaitsScaleDown, pl.Name, n.title(), pl.Version)
		case pl.Unverified != nil && (s.isActiveReplacement(pl) || !n.isServing(r.at)):
			// The replica has not been verified since its last change. Its version may be at fault, and it may
			// occupy the only spare node, so update it in place instead of waiting for a replacement.
			p.updateInPlace(mr, r)
		case s.isActiveReplacement(pl) && !n.isServing(r.at):
			// The replica is itself a replacement, and has failed since it was verified. The move that it
			// belongs to cannot finish until it works again, so update it in place.
			p.updateInPlace(mr, r)
		case s.isActiveReplacement(pl):
			// The replica is itself the replacement in an unfinished move. Replacing it now would leave the
			// original replica of that move without a replacement.
			p.reportWait(mr.subjectOf(n, pl), updateAwaitsReplaced, pl.Name, n.title(), pl.Version)
		case mr.isEarly(n):
			p.reportWait(mr.subjectOf(n, pl), updateWaits, pl.Name, n.title(), pl.Version, p.groupWait(mr, n))
		case mr.updateSlots() <= 0, mr.batchIsTaken(), mod.evidence != nil && mod.evidence.postponed:
			// The batch is full, or the replaced replicas of the previous batch still take up capacity.
			p.reportWait(mr.subjectOf(n, pl), updateWaits, pl.Name, n.title(), pl.Version, mr.paceReason())
			p.reportTurn(mr, n, mr.paceReason())
		default:
			mr.countChange()
			replaced[r] = true
		}
	}
	s.staying = slices.DeleteFunc(s.staying, func(r placementRef) bool { return replaced[r] })
	for _, r := range old {
		n, pl := p.resolve(r)
		if !replaced[r] {
			continue
		}
		if s.addReplica(pl, "it replaces "+pl.Name+" on "+n.title()+", which has an old version") == nil {
			p.reportRefusal(s.chooser.withShortageReason(mr.subjectOf(n, pl)), updateLacksReplacement,
				pl.Name, n.title(), pl.Version, s.chooser.explainShortage())
			continue
		}
		added := s.replacements[pl.ID]
		destination := &p.nodes[added.node]
		destination.editPlacement(added.at).Dependents = p.findDependents(destination, []int{added.at})
		s.markMoving(r)
	}
}

// replacementRejection returns why node n cannot take a replacement that the rollout s.surging starts, or nil.
func (s *replicaSet) replacementRejection(n *node) rejection {
	if s.surging.isEarly(n) {
		return inLaterGroup
	}
	if s.updating {
		return s.mod.surgeRejection(n)
	}
	return nil
}
