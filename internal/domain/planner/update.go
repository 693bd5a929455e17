package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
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

// adoptVersion gives the desired version to the placements for which it changes
// nothing, as when only the number of replicas differs. It reports whether there were any.
func (p *plan) adoptVersion(k *moduleState) (adopted bool) {
	for _, r := range k.all {
		n, pl := p.at(r)
		if pl.Version == k.target.Version || !pl.InDeclaration() || n.mustKeepModule(k.name) {
			continue
		}
		old := p.versionOf(pl)
		isSame := old != nil && p.sameWorkload(old, k.desired) && sameSecrets(revisionOf(pl), k.target)
		if !isSame || p.dropBlocker(pl, k.desired) != nil {
			continue
		}
		// An unverified placement that is down is restarted, so that it gets a new deadline. That may have
		// to wait for the budget.
		if pl.Unverified != nil && !n.up[r.at] && p.stopPlacement(forRetry, r, "") != "" {
			continue
		}
		p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d (from %d) without a restart", pl.Name, n.title(), k.target.Version, pl.Version)
		n.editPlacement(r.at).Version = k.target.Version
		n.bumpGeneration()
		adopted = true
	}
	return adopted
}

// updateSlots returns how many more placements may get the desired revision now. The result may be
// negative.
func (k *moduleState) room() int {
	c := &k.progress
	switch {
	case k.isForced():
		return c.total + 1 // no limit
	case k.isOnHold() || c.lost > 0:
		return 0
	case !k.canaryPassed():
		// A canary that failed on an already failing node frees its slot. One that is being stopped keeps it.
		return k.desired.Rollout.CanarySize() - (c.updated - c.expected) - c.stopping
	}
	return k.batchSize() - (c.inFlight - c.down)
}

// paceReason explains why no further placement of the module may be changed now.
func (k *moduleState) paceReason() string {
	switch {
	case k.isOnHold():
		return k.holdReason()
	case k.progress.lost > 0:
		return fmt.Sprintf("%s disconnected after the update", api.Count(k.progress.lost, "node"))
	case !k.canaryPassed():
		return "waiting for the canary to be verified"
	}
	return waitingForBatch
}

const waitingForBatch = "waiting for updated placements to be verified"

// countChange records that one more placement has the desired revision, and is not verified yet.
func (k *moduleState) countChange() {
	k.progress.updated++
	k.progress.inFlight++
}

// confirmAlive reports whether node n has just answered a probe. If not, it requests one, up to the
// module's probeLimit. A node that has died unnoticed must not be changed, or its silence would be
// blamed on that change.
func (p *plan) confirmAlive(k *moduleState, n *node) bool {
	if n.isFresh() {
		return true
	}
	k.probes++
	if k.probes <= k.probeLimit() {
		p.requestProbe(n)
	}
	return false
}

// probeLimit returns how many nodes confirmAlive may probe for the module in this pass. The limit
// does not shrink as the pass fills the batch. Otherwise a batch that has already left DNS would be
// probed in several rounds.
func (k *moduleState) probeLimit() int {
	k.mostRoom = max(k.mostRoom, k.room())
	return k.mostRoom + spareProbes
}

// updatePlacements updates the remaining placements to their desired revisions. It runs
// after the steps that drain nodes, so that it accounts for the availability they used.
func (p *plan) updatePlacements() {
	for _, k := range p.order {
		if k.desired == nil || k.settled || p.invalid.modules[k.name] {
			continue
		}
		var old []ref
		for _, r := range k.all {
			switch _, pl := p.at(r); {
			case k.isUpdated(pl):
			case runsInPlace(pl) && !pl.InMigration():
				old = append(old, r)
			case pl.DeclaredStopped():
				p.updatePaused(k, r)
			}
		}
		if len(old) == 0 {
			continue
		}
		k.progress = p.measureProgress(k)
		var byRank [rankDown + 1][]ref
		for _, r := range old {
			rank := p.updateRank(k, r)
			byRank[rank] = append(byRank[rank], r)
		}
		var replace []ref
		for _, r := range slices.Concat(byRank[:]...) {
			if _, pl := p.at(r); p.updatesBySurge(k, pl) {
				replace = append(replace, r)
			} else {
				p.updateInPlace(k, r)
			}
		}
		if len(replace) > 0 {
			p.classifyReplicas(k).surgeUpdate(replace)
		}
	}
}

// updatePaused gives the desired revision to a stopped placement, once other placements have proven
// that revision. The placement's files and accounts stay in force while it is stopped, so their
// update must not wait for the node to be resumed.
func (p *plan) updatePaused(k *moduleState, r ref) {
	n, pl := p.at(r)
	if !pl.StopConfirmed() || !n.isReachable() || n.mustKeepModule(k.name) {
		return
	}
	// If an operator has stopped all the module's guests, none of them can prove the revision.
	allStopped := k.progress.stopped == k.progress.total && !k.isOnHold()
	mayUpdate := k.isProvenFor(n) || allStopped || p.revokesWithoutCanary(k, pl)
	if !mayUpdate || p.updateBlocker(n, pl, k.desired) != nil {
		return
	}
	p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d while it is stopped", pl.Name, n.title(), k.target.Version)
	pl = n.editPlacement(r.at)
	p.setRevision(n, pl, k.target)
	n.bumpGeneration()
	if p.runsWhileDrained(pl) { // the new version may no longer ask to be stopped on a drained node
		p.startSuspended(k, r)
	}
}

// revokesWithoutCanary reports whether the desired version removes an SSH key from the stopped
// placement pl, and the module has no running placement that could be its canary. The update must
// not wait then, or the key would keep working for as long as the node is drained.
func (p *plan) revokesWithoutCanary(k *moduleState, pl *api.BlueprintPlacement) bool {
	if c := &k.progress; k.isOnHold() || c.outdated+c.updated > 0 {
		return false
	}
	kept := blueprint.Keys(k.desired)
	return slices.ContainsFunc(blueprint.Keys(p.versionOf(pl)), func(access resource.Access) bool {
		return !slices.Contains(kept, access)
	})
}

// The order in which placements are updated, lowest rank first.
const (
	rankAbandoned = iota // it is unverified or a failed replacement, with a revision that is no longer wanted
	rankWithdrawn        // it has left DNS for its restart, and so already has a slot in the batch
	rankServing
	rankDoubtful // it may be serving, but is not as declared, or its node is failing
	rankDown     // it is down for another reason, and so would be a poor canary
)

// updateRank returns the rank of the outdated placement r in the order of updates.
func (p *plan) updateRank(k *moduleState, r ref) int {
	n, pl := p.at(r)
	isUnproven := pl.Unverified != nil || pl.Replaces != "" && !n.isServing(r.at)
	switch {
	case isUnproven && !k.isStable(pl):
		return rankAbandoned
	case p.isWithdrawn(pl, api.WithdrawForRestart):
		return rankWithdrawn
	case n.isDoubtful(r.at), n.isServing(r.at) && (n.isFailing(k.name) || n.wasReverted(pl)):
		return rankDoubtful
	case n.isServing(r.at):
		return rankServing
	}
	return rankDown
}

// updatesBySurge reports whether an outdated placement is updated by starting a replacement first,
// rather than by a restart. If only a secret has changed, it is replaced only if the module's
// minimum allows no restart.
func (p *plan) updatesBySurge(k *moduleState, pl *api.BlueprintPlacement) bool {
	m := k.desired
	if !m.Surges() || k.isForced() {
		return false
	}
	if k.isUpdated(pl) || p.lacksEvidence(k, pl) {
		return false
	}
	return pl.Version != m.Version || k.pace().Minimum >= m.Place.Replicas
}

// updateInPlace updates a placement to the desired revision on its current node.
func (p *plan) updateInPlace(k *moduleState, r ref) {
	n, pl := p.at(r)
	if n.keepsPlacements() {
		return // the plan report already gives the reason
	}
	wait := func(reason string) {
		p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d: %s", pl.Name, n.title(), pl.Version, reason)
		if p.isWithdrawn(pl, api.WithdrawForRestart) {
			k.countChange() // it has left DNS, and keeps its slot in the batch while it waits
		}
	}
	cause, reason := p.updateWait(k, n, r.at)
	if reason != "" {
		wait(reason)
		return
	}
	if reason := p.updateBlocker(n, pl, k.desired); reason != nil {
		p.reportRefusal(n.subjectOf(pl), "cannot update %s on %s to version %d: node is %s", pl.Name, n.title(), k.desired.Version, reason)
		return
	}
	s := stop{cause: cause, n: n, indexes: []int{r.at}}
	if cause == forUpdate && !k.isForced() && !p.isWithdrawalRunning(n, r.at, 0) {
		s.ready = func() string { // asked last, so that a blocked rollout probes nobody
			if !p.confirmAlive(k, n) {
				return "waiting for its agent to respond"
			}
			return ""
		}
	}

	// Judge the placement's state before the restart overwrites it.
	isStable := k.isStable(pl)
	isStableButDown := isStable && pl.Unverified != nil && !n.needsBudget(r.at)
	hadFailed := isStableButDown && p.verificationFailure(k.desired, n, r.at) != ""
	// If the node had trouble with a revision that is known to work, its own labels or values are the
	// likelier cause of another revert or failed apply.
	hadTrouble := n.wasReverted(pl) || n.isDoubtful(r.at)
	revisionWasNotAtFault := isStable || pl.Unverified == nil || pl.Unverified.AlreadyFailing
	blamesNode := hadTrouble && revisionWasNotAtFault
	if w := p.requestStop(s); w.reason != "" {
		wait(w.reason)
		return
	}
	pl = n.editPlacement(r.at)
	if pl.Version == k.target.Version {
		p.reportDone(n.subjectOf(pl), "%s on %s is restarted with a new secret", pl.Name, n.title())
	} else {
		p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d (from %d)", pl.Name, n.title(), k.desired.Version, pl.Version)
	}
	if hadFailed { // it was not working before, so its start does not count as a restart
		pl.Unverified = p.newVerification(n, false)
	}
	n.noteFailingNode(pl)
	if blamesNode {
		markAlreadyFailing(pl)
	}
	p.setRevision(n, pl, k.target)
	if n.isReachable() {
		k.countChange()
		if k.wasNotWorking(n, pl) {
			k.progress.down++
		}
	}
}

// setRevision gives a writable placement another revision, and updates the free capacity of its node n.
func (p *plan) setRevision(n *node, pl *api.BlueprintPlacement, to api.Revision) {
	if old := p.versionOf(pl); old != nil && p.capacityComputed {
		n.free = n.free.Plus(old.Demand()).Minus(p.defs[key{pl.Module, to.Version}].Demand())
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
func (p *plan) updateWait(k *moduleState, n *node, at int) (stopCause, string) {
	pl := &n.now.Placements[at]
	// A placement that an unwanted revision has left broken is repaired outside the batches and the
	// budget, once the canary has passed. If no member of a cluster is serving, a canary could not come
	// up alone, so all members are repaired at once.
	isBroken := pl.Unverified != nil && !k.isStable(pl) && !n.needsBudget(at)
	repairs := false
	if isBroken && !k.isOnHold() {
		clusterIsDown := k.progress.serving == 0 && n.isReachable() && p.mayNeedPeers(k.desired)
		repairs = k.canaryPassed() || clusterIsDown
	}
	switch reason := p.deferReason(n, pl); {
	case repairs && !n.isFrozen() && n.in.Disconnected:
		return forRepair, "" // so that the node does not return to a failed version
	case reason != "":
		return forUpdate, reason
	case n.in.Held:
		// A held node answers no probes and applies nothing. The blueprint may need several changes to match
		// what the node runs, which releases it.
		return forRepair, k.holdReason()
	case repairs:
		return forRepair, ""
	case k.isForced():
	case k.room() <= 0:
		return forUpdate, k.paceReason()
	case k.awaitsSoundCanary() && p.updateRank(k, ref{n.index, at}) >= rankDoubtful:
		return forUpdate, "waiting for a healthy placement to become the canary"
	}
	return forUpdate, ""
}

// newPlacementWait returns why node n must wait for its first placement of a module, or
// "". A module with no stable revision goes to a canary first, and then to all the rest
// unless it asks for batches.
func (p *plan) newPlacementWait(k *moduleState, n *node) string {
	m := k.desired
	switch {
	case !k.isRollingOut() || k.starts != m || k.isForced():
		return ""
	case n.in.Held:
		return k.holdReason()
	case k.rollout.From.Version == 0: // the module's first rollout, which is paced below
	case !n.isReachable() && p.changesWorkload(k): // the revision may have failed by the time the node returns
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
	goesToAll := k.canaryPassed() && !batched
	switch {
	case k.isOnHold() && (k.rollout.State == api.RolloutPaused || !goesToAll):
		return k.holdReason()
	case !hasCanary, goesToAll && n.isReachable():
		return ""
	case !n.isReachable():
		return "its node is disconnected"
	case k.room() <= 0:
		return k.paceReason()
	case !k.canaryPassed() && k.progress.outdated > 0 && !k.mayLackSpare():
		// A corrected version is tried first on a node that has the failed version.
		return k.paceReason()
	case k.progress.failed > 0 && !k.canaryPassed():
		return "the placement that failed before is the canary"
	case k.awaitsSoundCanary() && n.isFailing(k.name):
		return "waiting for a node whose other placements work to become the canary"
	case !p.confirmAlive(k, n):
		return "waiting for its agent to respond"
	}
	return ""
}

// removeUnselected removes placement r, which its module's labels or pins no longer select, or
// returns what the removal waits for. Such removals go one batch at a time. why is the reason for
// the report.
func (p *plan) removeUnselected(k *moduleState, r ref, why string) string {
	n, pl := p.at(r)
	p.countRemovals(k)
	switch {
	case k.isForced():
	case k.isOnHold() && k.rollout.From.Version != 0 && !n.isUnhealthy(r.at):
		return k.holdReason()
	case n.needsBudget(r.at) && !p.isWithdrawn(pl, api.WithdrawForRemoval) && k.removing >= k.batchSize():
		return "waiting for other placements to be removed"
	}
	return p.stopPlacement(forUnselect, r, why)
}

// countRemovals counts the module's placements that are being removed into k.removing, unless it has
// already done so in this pass. A removal on an unreachable node counts only if it may be what
// disconnected the node.
func (p *plan) countRemovals(k *moduleState) {
	if k.removing >= 0 {
		return
	}
	k.removing = 0
	for _, r := range k.all {
		n, pl := p.at(r)
		isLeaving := isBeingRemoved(pl) || p.isWithdrawn(pl, api.WithdrawForRemoval)
		if p.isRemovingNetwork(n, pl) || isLeaving && n.isReachable() {
			k.removing++
		}
	}
}

// updateBlocker returns why a placement cannot be changed to version m in place, or nil.
// The capacity that it already has counts as free.
func (p *plan) updateBlocker(n *node, pl *api.BlueprintPlacement, m *module.Module) rejection {
	if n.in.Seen == nil {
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
