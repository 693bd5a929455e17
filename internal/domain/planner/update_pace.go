package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
)

// This file decides when a rollout may change its next placement, and how the rollouts of a module take turns.

// spareProbes is how many more nodes are probed than strictly needed, so that a few dead nodes do
// not delay a rollout.
const spareProbes = 8

// updateSlots returns how many more placements may get the desired revision now. The result may be
// negative.
func (mr *moduleRollout) updateSlots() int {
	c := &mr.progress
	switch {
	case mr.isForced():
		return c.total + 1 // no limit
	case mr.isOnHold() || c.lost > 0:
		return 0
	case !mr.canaryPassed():
		// Only CanarySize placements may try the revision first. One that failed on a node that was already
		// failing says nothing about the revision, and does not count. One that a drain is stopping still counts.
		return mr.mod.desired.Rollout.CanarySize() - (c.updated + c.revisited - c.expectedFailures) - c.stopping
	}
	return mr.mod.batchSize() - mr.slotsInUse()
}

// slotsInUse returns how much of the module's batch the rollout uses. Each changed but unverified placement
// takes a slot, unless it was not working before its change.
func (mr *moduleRollout) slotsInUse() int {
	return mr.progress.inFlight + mr.progress.revisited - mr.progress.down
}

// isIdle reports whether the unfinished rollout is verifying no placement, and has not just verified one.
func (mr *moduleRollout) isIdle() bool {
	return mr.isRollingOut() && mr.slotsInUse() == 0 && mr.progress.passed() <= mr.rollout.Verified
}

// batchIsTaken reports whether the module's other rollouts leave no room in the batch. A rollout that waits
// only for probes keeps its place, or a faster one would always get ahead of it. One that is on hold has none.
// The unverified placements of a stalled one have failed, and another rollout may be what repairs them.
func (mr *moduleRollout) batchIsTaken() bool {
	others := 0
	for _, other := range mr.mod.rollouts() {
		if other == mr || !other.isRollingOut() || other.isOnHold() {
			continue
		}
		others += min(other.probes, max(other.updateSlots(), 0))
		if other.rollout.State != api.RolloutStalled {
			others += other.slotsInUse()
		}
	}
	return others > 0 && others+mr.slotsInUse() >= mr.mod.batchSize()
}

// paceReason explains why the rollout may change no further placement now.
func (mr *moduleRollout) paceReason() string {
	switch {
	case mr.isOnHold():
		return mr.holdReason()
	case mr.progress.lost > 0:
		return fmt.Sprintf("%s disconnected after the update", api.Count(mr.progress.lost, "node"))
	case !mr.canaryPassed():
		return "waiting for the canary to be verified"
	}
	return waitingForBatch
}

const waitingForBatch = "waiting for updated placements to be verified"

// countChange records that one more placement has the desired revision, and is not verified yet.
func (mr *moduleRollout) countChange() {
	mr.progress.updated++
	mr.progress.inFlight++
}

// confirmResponsive reports whether node n has just answered a probe. If not, it requests one, up to the
// rollout's probeLimit. A node that has died unnoticed must not be changed, or its silence would be
// blamed on that change.
func (p *plan) confirmResponsive(mr *moduleRollout, n *node) bool {
	if n.hasFreshProbe() {
		return true
	}
	mr.probes++
	if mr.probes <= mr.probeLimit() {
		p.requestProbe(n)
	}
	return false
}

// probeLimit returns how many nodes confirmResponsive may probe for the rollout in this pass. The limit
// is based on the most update slots that were free during the pass, so it does not shrink as slots are
// taken. Otherwise the nodes of a batch that has already left DNS would be probed in several rounds.
func (mr *moduleRollout) probeLimit() int {
	mr.peakUpdateSlots = max(mr.peakUpdateSlots, mr.updateSlots())
	return mr.peakUpdateSlots + spareProbes
}

// updateWait returns why the node's placement at the given index must wait for its update. If it
// need not wait, the reason is "", and the result is the cause with which to request its restart.
func (p *plan) updateWait(mr *moduleRollout, n *node, at int) (stopCause, string) {
	mod, pl := mr.mod, &n.planned.Placements[at]
	cause := forUpdate
	if !p.interrupts(mr, pl) {
		cause = forQuietUpdate
	} else if mr.isAutomatic() {
		cause = forAutomaticUpdate
		// A client that knows no running member serves nobody, so neither its minimum nor taking turns protects anything.
		isStateful := func(i int) bool {
			m := p.moduleState(n.planned.Placements[i].Module).desired
			return m != nil && (m.HoldsData() || m.Commands().OKToStop != nil)
		}
		cause.skipBudget = p.isCutOff(mr, pl) && !slices.ContainsFunc(p.withRestartedNeighbors(n, at, mr.revised(pl)), isStateful)
	}
	// A placement that an unwanted revision has left broken is repaired outside the batches and the
	// budget, once the canary has passed. If no member of a cluster is serving, a canary could not come
	// up alone, so all members are repaired at once, except those that may yet come up as they are.
	isBroken := pl.Unverified != nil && !mr.isStable(pl) && !n.needsBudget(at)
	repairs := false
	if isBroken && !mr.isOnHold() {
		clusterIsDown := mr.progress.serving == 0 && n.isReachable() && p.mayNeedPeers(mod.desired)
		isInTurn := !mr.isEarly(n) || mr.rollout.RollbackOf != "" // a return to what has worked needs no trial
		isProven := mr.canaryPassed() && isInTurn
		repairs = isProven || clusterIsDown && !p.mayYetCatchUp(mod, n, at)
	}
	// A placement that is down loses nothing by a new list, and may need it to come up.
	needsList := mr.isAutomatic() && !mr.isOnHold() && !n.needsBudget(at)
	disturbsNeighbor := needsList && slices.ContainsFunc(p.withRestartedNeighbors(n, at, mr.revised(pl)), n.needsBudget)
	needsList = needsList && !disturbsNeighbor
	isUrgent := p.isUrgent(mr, pl)
	reason := p.deferReason(mr, n, pl)
	switch {
	case repairs && !n.isUnapproved() && n.input.Disconnected:
		return forRepair, "" // update it now, so that the node does not reconnect to the failed version
	case isUrgent && !n.isUnapproved():
		return forCatchUp, ""
	case reason != "":
		return cause, reason
	case n.input.Held:
		// The node is on hold because it runs a declaration that the database lost. It answers no probes and
		// applies nothing, so skip the batches. The hold ends once the blueprint matches what the node runs,
		// which may take several updates.
		return forRepair, mr.holdReason()
	case mr.isForced():
		return cause, ""
	}
	if other := p.awaitedVerdict(mr, n, at); other != nil {
		return cause, "it is being verified for " + describeRollout(other.rollout)
	}
	if reason := p.sharerWait(mr, n, pl); reason != "" && !needsList {
		return cause, cmp.Or(mr.holdReason(), reason)
	}
	switch {
	case repairs || needsList:
		return forRepair, ""
	case mr.isEarly(n):
		return cause, p.groupWait(mr, n)
	case disturbsNeighbor && n.currentReport(at) == nil && !n.isStartReverted(pl): // a placement that has never been up could not fail the rollout
		return cause, "waiting for it to start"
	case mr.updateSlots() <= 0:
		return cause, mr.paceReason()
	case !cause.skipBudget && mr.batchIsTaken() && !p.isWithdrawn(pl, api.WithdrawForRestart):
		return cause, "another rollout of " + mod.name + " has its turn"
	case mr.awaitsWorkingCanary() && p.updateRank(mr, placementRef{n.index, at}) >= rankDoubtful:
		return cause, "waiting for a healthy placement to become the canary"
	}
	return cause, ""
}

// isUrgent reports whether the rollout takes access away from pl and restarts nothing, and so waits for nothing.
func (p *plan) isUrgent(mr *moduleRollout, pl *api.BlueprintPlacement) bool {
	return mr.rollout != nil && mr.rollout.Revokes && !p.interrupts(mr, pl)
}

// reachesLeavers reports whether the rollout also changes placements that are about to stop or move. They can go
// on running for a long time, and must neither keep revoked access nor list a member that waits for them.
func (mr *moduleRollout) reachesLeavers() bool {
	return mr.rollout != nil && (mr.rollout.Automatic || mr.rollout.Revokes)
}

// awaitedVerdict returns a running rollout whose verdict depends on the node's placement at the given index, and
// which rollout mr must let finish there. It returns nil if there is none. A placement is tried with one change
// at a time, so that a failure has one cause.
func (p *plan) awaitedVerdict(mr *moduleRollout, n *node, at int) *moduleRollout {
	pl := &n.planned.Placements[at]
	isDown := n.currentReport(at) != nil && !p.isUpWithDependents(n, at)
	for i := range n.planned.Placements {
		tried := &n.planned.Placements[i]
		v := tried.Unverified
		if v == nil || i != at && !slices.Contains(tried.Dependents, pl.ID) {
			continue
		}
		for _, id := range v.Rollouts {
			other := p.moduleState(tried.Module).findRollout(id)
			if other == nil || !other.rollout.State.Running() {
				continue
			}
			if other == mr && !mr.isAutomatic() { // only a list can change again within one rollout
				continue
			}
			// A placement that is reported down may need the next change in order to come up. But a list can
			// change so often that a slow start would never finish.
			restartsOften := mr.isAutomatic() && p.interrupts(mr, pl)
			if !isDown || restartsOften && !p.hasMissed(v.StartedAt, startupGrace) {
				return other
			}
		}
	}
	return nil
}

// mayYetCatchUp reports whether the node's unverified placement at the given index is healthy, and still
// has time to catch up with its peers.
func (p *plan) mayYetCatchUp(mod *moduleState, n *node, at int) bool {
	seen := n.currentReport(at)
	return seen != nil && seen.Healthy && p.verificationFailure(mod.desired, n, at) == ""
}

// newPlacementWait returns why node n must wait for its first placement of a module, or
// "". In its first rollout, a module normally goes to a few nodes as a trial (the canary), and then to
// all the others at once, unless the module asks for batches.
func (p *plan) newPlacementWait(mod *moduleState, n *node) string {
	if reason := p.valueWait(mod, n); reason != "" {
		return reason
	}
	m := mod.desired
	switch {
	case !mod.isRollingOut() || mod.startVersion != m || mod.isForced():
		return ""
	case n.input.Held:
		return mod.holdReason()
	case mod.isEarly(n) && p.changesWorkload(&mod.moduleRollout):
		return p.groupWait(&mod.moduleRollout, n)
	case mod.rollout.From.Version == 0: // the module's first rollout, which is paced below
	case !n.isReachable() && p.changesWorkload(&mod.moduleRollout): // the revision may have failed by the time the node returns
		return "its node is disconnected"
	default:
		return ""
	}
	batched := m.Rollout.Batch != "" || m.IsConfirmed()
	hasCanary := batched || m.Rollout.Canary != nil
	if !hasCanary {
		// By default, the members of a cluster start together, because a canary could not come up alone.
		hasCanary = p.minHealthy(m) > 0 && !p.mayNeedPeers(m)
	}
	goesToAll := mod.canaryPassed() && !batched
	switch {
	case mod.isOnHold() && (mod.rollout.State == api.RolloutPaused || !goesToAll):
		return mod.holdReason()
	case !hasCanary, goesToAll && n.isReachable():
		return ""
	case !n.isReachable():
		return "its node is disconnected"
	case mod.updateSlots() <= 0:
		return mod.paceReason()
	case !mod.canaryPassed() && mod.progress.outdated > 0 && !mod.mayLackSpare():
		// A corrected version is tried first on a node that has the failed version.
		return mod.paceReason()
	case mod.progress.failed > 0 && !mod.canaryPassed():
		return "the placement that failed before is the canary"
	case mod.awaitsWorkingCanary() && n.isFailing(mod.name):
		return "waiting for a node whose other placements work to become the canary"
	case !p.confirmResponsive(&mod.moduleRollout, n):
		return "waiting for its agent to respond"
	}
	return ""
}
