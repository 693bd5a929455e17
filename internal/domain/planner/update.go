package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// spareProbes is how many more nodes are probed than strictly needed, so that a few dead nodes do
// not delay a rollout.
const spareProbes = 8

// sameWorkload reports whether switching between two versions restarts nothing.
func (p *plan) sameWorkload(old, m *module.Module) bool {
	pair := [2]*module.Module{old, m}
	same, known := p.workloads[pair]
	if !known {
		same = old == m || old.SameWorkload(m)
		p.workloads[pair] = same
	}
	return same
}

// adoptVersion gives the module's desired version to the placements that would run the same workload
// with it, as when only the number of replicas differs. It reports whether it updated any placement.
func (p *plan) adoptVersion(mod *moduleState) (adopted bool) {
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if !pl.InDeclaration() || n.mustKeepModule(mod.name) {
			continue
		}
		if pl.Version == mod.target.Version {
			adopted = p.adoptSecrets(mod, r) || adopted
			continue
		}
		old := p.versionOf(pl)
		isSame := old != nil && p.sameWorkload(old, mod.desired) && sameSecrets(revisionOf(pl), mod.target)
		if !isSame || p.dropBlocker(pl, mod.desired) != nil {
			continue
		}
		// An unverified placement that is down is restarted, so that it gets a new deadline for becoming
		// healthy. If the disruption budget does not allow the restart yet, the update waits too.
		if pl.Unverified != nil && !n.up[r.at] && p.stopPlacement(forRetry, r, "") != "" {
			continue
		}
		p.reportDone(n.subjectOf(pl), updatedWithoutRestart, pl.Name, n.title(), mod.target.Version, pl.Version)
		n.editPlacement(r.at).Version = mod.target.Version
		n.bumpGeneration()
		adopted = true
	}
	return adopted
}

// updateSlots returns how many more placements may get the desired revision now. The result may be
// negative.
func (mod *moduleState) updateSlots() int {
	c := &mod.progress
	switch {
	case mod.isForced():
		return c.total + 1 // no limit
	case mod.isOnHold() || c.lost > 0:
		return 0
	case !mod.canaryPassed():
		// Only CanarySize placements may try the revision first. One that failed on a node that was already
		// failing says nothing about the revision, and does not count. One that a drain is stopping still counts.
		return mod.desired.Rollout.CanarySize() - (c.updated - c.expectedFailures) - c.stopping
	}
	// Each updated but unverified placement takes a slot, unless it was not working before its update.
	return mod.batchSize() - (c.inFlight - c.down)
}

// paceReason explains why no further placement of the module may be changed now.
func (mod *moduleState) paceReason() string {
	switch {
	case mod.isOnHold():
		return mod.holdReason()
	case mod.progress.lost > 0:
		return fmt.Sprintf("%s disconnected after the update", api.Count(mod.progress.lost, "node"))
	case !mod.canaryPassed():
		return "waiting for the canary to be verified"
	}
	return waitingForBatch
}

const waitingForBatch = "waiting for updated placements to be verified"

// countChange records that one more placement has the desired revision, and is not verified yet.
func (mod *moduleState) countChange() {
	mod.progress.updated++
	mod.progress.inFlight++
}

// confirmResponsive reports whether node n has just answered a probe. If not, it requests one, up to the
// module's probeLimit. A node that has died unnoticed must not be changed, or its silence would be
// blamed on that change.
func (p *plan) confirmResponsive(mod *moduleState, n *node) bool {
	if n.hasFreshProbe() {
		return true
	}
	mod.probes++
	if mod.probes <= mod.probeLimit() {
		p.requestProbe(n)
	}
	return false
}

// probeLimit returns how many nodes confirmResponsive may probe for the module in this pass. The limit
// is based on the most update slots that were free during the pass, so it does not shrink as slots are
// taken. Otherwise the nodes of a batch that has already left DNS would be probed in several rounds.
func (mod *moduleState) probeLimit() int {
	mod.peakUpdateSlots = max(mod.peakUpdateSlots, mod.updateSlots())
	return mod.peakUpdateSlots + spareProbes
}

// updatePlacements updates the remaining placements to their desired revisions. It runs
// after the steps that drain nodes, so that the placements which they take down already count
// against the disruption budget.
func (p *plan) updatePlacements() {
	for _, mod := range p.order {
		if mod.desired == nil || mod.settled || p.invalid.modules[mod.name] {
			continue
		}
		var old []placementRef
		for _, r := range mod.placements {
			switch _, pl := p.resolve(r); {
			case mod.isUpdated(pl):
			case runsInPlace(pl) && !pl.InMigration():
				old = append(old, r)
			case pl.DeclaredStopped():
				p.updatePaused(mod, r)
			}
		}
		if len(old) == 0 {
			continue
		}
		mod.progress = p.measureProgress(mod)
		var byRank [rankDown + 1][]placementRef
		for _, r := range old {
			rank := p.updateRank(mod, r)
			byRank[rank] = append(byRank[rank], r)
		}
		var replace []placementRef // to be updated by starting a replacement first
		for _, r := range slices.Concat(byRank[:]...) {
			if n, pl := p.resolve(r); p.updatesBySurge(mod, pl) && !n.isConfigPaused() {
				replace = append(replace, r)
			} else {
				p.updateInPlace(mod, r)
			}
		}
		if len(replace) > 0 {
			p.classifyReplicas(mod).surgeUpdate(replace)
		}
	}
}

// updatePaused gives the desired revision to a stopped placement, once other placements have proven
// that revision. The placement's files and accounts stay in force while it is stopped, so their
// update must not wait for the node to be resumed.
func (p *plan) updatePaused(mod *moduleState, r placementRef) {
	n, pl := p.resolve(r)
	if !pl.StopConfirmed() || !n.isReachable() || n.mustKeepModule(mod.name) {
		return
	}
	if n.isConfigPaused() {
		return
	}
	// If an operator has stopped all the module's virtual machines, none can try the revision first, so do
	// not wait for that.
	allStopped := mod.progress.stopped == mod.progress.total && !mod.isOnHold()
	mayUpdate := mod.mayGetDesiredRevision(n) || allStopped || p.revokesWithoutCanary(mod, pl)
	if !mayUpdate || p.updateBlocker(n, pl, mod.desired) != nil {
		return
	}
	p.reportDone(n.subjectOf(pl), updatedWhileStopped, pl.Name, n.title(), mod.target.Version)
	pl = n.editPlacement(r.at)
	p.setRevision(n, pl, mod.target)
	n.bumpGeneration()
	if p.runsWhileDrained(pl) { // the new version may no longer ask to be stopped on a drained node
		p.startSuspended(mod, r)
	}
}

// The order in which placements are updated, lowest rank first.
const (
	rankObsolete  = iota // it is unverified or a failed replacement, with a revision that is no longer wanted
	rankWithdrawn        // it has left DNS for its restart, and so already has a slot in the batch
	rankServing
	rankDoubtful // it may be serving, but differs from its declaration or is on a failing node
	rankDown     // it is down for another reason, and so would be a poor canary
)

// updateRank returns the rank of the outdated placement r in the order of updates.
func (p *plan) updateRank(mod *moduleState, r placementRef) int {
	n, pl := p.resolve(r)
	isUnproven := pl.Unverified != nil || pl.Replaces != "" && !n.isServing(r.at)
	switch {
	case isUnproven && !mod.isStable(pl):
		return rankObsolete
	case p.isWithdrawn(pl, api.WithdrawForRestart):
		return rankWithdrawn
	case n.isDoubtful(r.at), n.isServing(r.at) && (n.isFailing(mod.name) || n.wasReverted(pl)):
		return rankDoubtful
	case n.isServing(r.at):
		return rankServing
	}
	return rankDown
}

// updatesBySurge reports whether an outdated placement is updated by starting a replacement first,
// rather than by a restart. If only a secret has changed, the placement is replaced only if a restart
// would take the module below its minimum number of healthy placements.
func (p *plan) updatesBySurge(mod *moduleState, pl *api.BlueprintPlacement) bool {
	m := mod.desired
	if !m.Surges() || mod.isForced() {
		return false
	}
	// Do not replace a placement with data if the module cannot show that another placement has a copy.
	if mod.isUpdated(pl) || p.lacksEvidence(mod, pl) {
		return false
	}
	return pl.Version != m.Version || mod.pace().Minimum >= m.Place.Replicas
}

// updateInPlace updates a placement to the desired revision on its current node.
func (p *plan) updateInPlace(mod *moduleState, r placementRef) {
	n, pl := p.resolve(r)
	if n.mustKeepPlacements() {
		return // the node is missing or its declaration is invalid, which is already reported
	}
	wait := func(reason string) {
		p.reportWait(n.subjectOf(pl), updateWaits, pl.Name, n.title(), pl.Version, reason)
		if p.isWithdrawn(pl, api.WithdrawForRestart) {
			mod.countChange() // it has left DNS, and keeps its slot in the batch while it waits
		}
	}
	cause, reason := p.updateWait(mod, n, r.at)
	if reason != "" {
		wait(reason)
		return
	}
	if reason := p.updateBlocker(n, pl, mod.desired); reason != nil {
		p.reportRefusal(n.subjectOf(pl), nodeRejectsUpdate, pl.Name, n.title(), mod.desired.Version, reason)
		return
	}
	s := stop{cause: cause, n: n, indexes: p.withRestartedNeighbors(n, r.at, mod.desired, mod.target.Secrets, pl.Inputs)}
	if cause == forUpdate && !mod.isForced() && !p.isWithdrawalRunning(n, r.at, 0) {
		// Probe the node only once all other checks have passed, so that a blocked rollout causes no probes.
		s.ready = func() string {
			if !p.confirmResponsive(mod, n) {
				return "waiting for its agent to respond"
			}
			return ""
		}
	}

	// Judge the placement's state before the restart overwrites it. A stable placement has the revision that
	// the rollout started from.
	isStable := mod.isStable(pl)
	isStableButDown := isStable && pl.Unverified != nil && !n.needsBudget(r.at)
	hadFailed := isStableButDown && p.verificationFailure(mod.desired, n, r.at) != ""
	// If the node had trouble even with a revision that is known to work, a failure after this update is more
	// likely due to the node, such as its labels or values, than to the new revision. A report from
	// before the placement's current revision shows no such trouble: it may be about a version that was just
	// rolled back.
	failsWithRevision := n.isDoubtful(r.at) && n.seen().Reconciled >= pl.Since
	hadTrouble := n.wasReverted(pl) || failsWithRevision
	revisionWasNotAtFault := isStable || pl.Unverified == nil || pl.Unverified.AlreadyFailing
	blamesNode := hadTrouble && revisionWasNotAtFault
	if w := p.requestStop(s); w.reason != "" {
		wait(w.reason)
		return
	}
	pl = n.editPlacement(r.at)
	if pl.Version == mod.target.Version {
		p.reportDone(n.subjectOf(pl), restartedForSecret, pl.Name, n.title())
	} else {
		p.reportDone(n.subjectOf(pl), placementUpdated, pl.Name, n.title(), mod.desired.Version, pl.Version)
	}
	// The start of a placement that was not working does not count as a restart. A reserved placement keeps its
	// verification, because only that shows whether it has ever been up, and so whether it has data.
	if hadFailed && pl.State != api.PlacementReserved {
		pl.Unverified = p.newVerification(n, false)
	}
	n.noteFailingNode(pl)
	if blamesNode {
		markAlreadyFailing(pl)
	}
	p.setRevision(n, pl, mod.target)
	if n.isReachable() {
		mod.countChange()
		if mod.wasNotWorking(n, pl) {
			mod.progress.down++
		}
	}
}

// setRevision gives pl another module version and secrets, and updates the free capacity of its node n.
// pl must come from editPlacement, so that it is not shared with the previous blueprint.
func (p *plan) setRevision(n *node, pl *api.BlueprintPlacement, to api.Revision) {
	if old := p.versionOf(pl); old != nil && p.capacityComputed {
		n.free = n.free.Plus(old.Demand()).Minus(p.versions[versionKey{pl.Module, to.Version}].Demand())
	}
	if to.Version > pl.Version {
		pl.Revocations = nil // the newer version says what access the placement has
	}
	pl.Version, pl.Secrets = to.Version, to.Secrets
}

// mayNeedPeers reports whether the placements of m may need each other to become
// healthy, as the members of a cluster do.
func (p *plan) mayNeedPeers(m *module.Module) bool {
	hasStatefulReplicas := m.Place.Replicas > 0 && m.HoldsData()
	return len(m.Place.Pinned) > 0 || hasStatefulReplicas || p.inputsOf(m).usesPeers
}

// updateWait returns why the node's placement at the given index must wait for its update. If it
// need not wait, the reason is "", and the result is the cause with which to request its restart.
func (p *plan) updateWait(mod *moduleState, n *node, at int) (stopCause, string) {
	pl := &n.planned.Placements[at]
	// A placement that an unwanted revision has left broken is repaired outside the batches and the
	// budget, once the canary has passed. If no member of a cluster is serving, a canary could not come
	// up alone, so all members are repaired at once, except those that may yet come up as they are.
	isBroken := pl.Unverified != nil && !mod.isStable(pl) && !n.needsBudget(at)
	repairs := false
	if isBroken && !mod.isOnHold() {
		clusterIsDown := mod.progress.serving == 0 && n.isReachable() && p.mayNeedPeers(mod.desired)
		repairs = mod.canaryPassed() || clusterIsDown && !p.mayYetCatchUp(mod, n, at)
	}
	switch reason := p.deferReason(n, pl); {
	case repairs && !n.isUnapproved() && n.input.Disconnected:
		return forRepair, "" // update it now, so that the node does not reconnect to the failed version
	case reason != "":
		return forUpdate, reason
	case n.input.Held:
		// The node is on hold because it runs a declaration that the database lost. It answers no probes and
		// applies nothing, so skip the batches. The hold ends once the blueprint matches what the node runs,
		// which may take several updates.
		return forRepair, mod.holdReason()
	case repairs:
		return forRepair, ""
	case mod.isForced():
	case mod.updateSlots() <= 0:
		return forUpdate, mod.paceReason()
	case mod.awaitsWorkingCanary() && p.updateRank(mod, placementRef{n.index, at}) >= rankDoubtful:
		return forUpdate, "waiting for a healthy placement to become the canary"
	}
	return forUpdate, ""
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
	m := mod.desired
	switch {
	case !mod.isRollingOut() || mod.startVersion != m || mod.isForced():
		return ""
	case n.input.Held:
		return mod.holdReason()
	case mod.rollout.From.Version == 0: // the module's first rollout, which is paced below
	case !n.isReachable() && p.changesWorkload(mod): // the revision may have failed by the time the node returns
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
	case !p.confirmResponsive(mod, n):
		return "waiting for its agent to respond"
	}
	return ""
}

// removeUnselected removes placement r, which its module no longer selects by labels or by name. It
// returns what the removal waits for, or "". Such removals go one batch at a time. reasonText explains
// the removal in the plan report.
func (p *plan) removeUnselected(mod *moduleState, r placementRef, reasonText string) string {
	n, pl := p.resolve(r)
	p.countRemovals(mod)
	switch {
	case mod.isForced():
	case mod.isOnHold() && mod.rollout.From.Version != 0 && !n.isUnhealthy(r.at):
		return mod.holdReason()
	case n.needsBudget(r.at) && !p.isWithdrawn(pl, api.WithdrawForRemoval) && mod.removing >= mod.batchSize():
		return "waiting for other placements to be removed"
	}
	return p.stopPlacement(forUnselect, r, reasonText)
}

// countRemovals counts the module's placements that are being removed into mod.removing, unless it has
// already done so in this pass. A removal on an unreachable node counts only if it may be what
// disconnected the node.
func (p *plan) countRemovals(mod *moduleState) {
	if mod.removing >= 0 { // it is negative until counted
		return
	}
	mod.removing = 0
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		isLeaving := isBeingRemoved(pl) || p.isWithdrawn(pl, api.WithdrawForRemoval)
		if p.isRemovingNetwork(n, pl) || isLeaving && n.isReachable() {
			mod.removing++
		}
	}
}

// updateBlocker returns why a placement cannot be changed to version m in place, or nil.
// The capacity that it already has counts as free.
func (p *plan) updateBlocker(n *node, pl *api.BlueprintPlacement, m *module.Module) rejection {
	if n.input.Seen == nil {
		return inventoryMissing
	}
	if reason := p.unmetRequirement(n, m); reason != nil {
		return reason
	}
	old := p.versionOf(pl)
	if old == nil {
		return nil
	}
	if m.Requests.DurableMiB != old.Requests.DurableMiB || m.Requests.TransientMiB != old.Requests.TransientMiB {
		return diskRequestsChange
	}
	// validateModule refuses a new version that would lose a guest's disks, but does not check an older
	// version to which a rollback returns.
	if pl.Guest != "" && m.Guest() != nil && m.GuestChange(old) != "" {
		return guestLosesData.with(m.GuestChange(old))
	}
	if reason := p.dropBlocker(pl, m); reason != nil {
		return reason
	}
	if reason := p.diskUpdateBlocker(n, pl, m); reason != nil {
		return reason
	}
	p.computeCapacity()
	if reason := n.shortage(old.Demand(), m.Demand()); reason != nil {
		return reason
	}
	isSibling := func(other *api.BlueprintPlacement) bool {
		return other.Module == pl.Module && other.ID != pl.ID && !other.Gone()
	}
	if m.Place.Replicas > 0 && n.anyPlacement(isSibling) && !m.AllowsTwoPerNode() {
		return hostsSibling
	}
	return p.conflictReason(n, m)
}
