package planner

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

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
		if !pl.InDeclaration() || n.mustKeepModule(mod.name) || pl.Version == mod.target {
			continue
		}
		old := p.versionOf(pl)
		isSame := old != nil && p.sameWorkload(old, mod.desired)
		if !isSame || p.dropBlocker(pl, mod.desired) != nil {
			continue
		}
		// An unverified placement that is down is restarted, so that it gets a new deadline for becoming
		// healthy. If the disruption budget does not allow the restart yet, the update waits too.
		if pl.Unverified != nil && !n.up[r.at] && p.stopPlacement(forRetry, r, "") != "" {
			continue
		}
		p.reportDone(n.subjectOf(pl), updatedWithoutRestart, pl.Name, n.title(), mod.target, pl.Version)
		n.editPlacement(r.at).Version = mod.target
		n.bumpGeneration()
		adopted = true
	}
	return adopted
}

// updatePlacements updates the remaining placements to their desired revisions. It runs
// after the steps that drain nodes, so that the placements which they take down already count
// against the disruption budget.
func (p *plan) updatePlacements() {
	for _, mod := range p.order {
		if mod.desired == nil || p.invalid.modules[mod.name] {
			continue
		}
		all := slices.DeleteFunc(mod.rollouts(), func(mr *moduleRollout) bool {
			return mr.changesVersion() && mod.settled
		})
		for _, mr := range all {
			p.measureProgress(mr)
		}
		// The rollouts of a module take turns: the one that has waited longest chooses first.
		slices.SortStableFunc(all, func(a, b *moduleRollout) int { return a.lastTurn().Compare(b.lastTurn()) })
		for _, mr := range all {
			p.advanceRollout(mr)
		}
	}
}

// lastTurn returns when the rollout last advanced.
func (mr *moduleRollout) lastTurn() time.Time {
	if mr.rollout == nil {
		return time.Time{}
	}
	return mr.rollout.ProgressAt
}

// advanceRollout updates as many of the rollout's outdated placements as it may now.
func (p *plan) advanceRollout(mr *moduleRollout) {
	var byRank [rankDown + 1][]placementRef
	for _, r := range mr.mod.placements {
		n, pl := p.resolve(r)
		isDue := runsInPlace(pl) || pl.Declared() && mr.reachesLeavers()
		switch {
		case mr.isUpdated(pl):
		case pl.InDeclaration() && n.isConfigPaused() && p.isUrgent(mr, pl):
			// A paused agent applies the revocation alone, so there is nothing to verify.
			p.reportDone(mr.subjectOf(n, pl), revokedAhead, pl.Name, n.title())
			p.applyChanges(mr, n.editPlacement(r.at))
			n.bumpGeneration()
		case isDue && !pl.InMigration():
			rank := p.updateRank(mr, r)
			byRank[rank] = append(byRank[rank], r)
		case pl.DeclaredStopped():
			p.updatePaused(mr, r)
		}
	}
	if mr.isAutomatic() {
		// A list can change again at any time. Take the placement with the oldest list first, so that each
		// one gets its turn.
		slices.SortStableFunc(byRank[rankServing], func(a, b placementRef) int {
			_, first := p.resolve(a)
			_, second := p.resolve(b)
			return mr.changedAt(first).Compare(mr.changedAt(second))
		})
	}
	var replace []placementRef // to be updated by starting a replacement first
	for _, r := range slices.Concat(byRank[:]...) {
		if n, pl := p.resolve(r); p.updatesBySurge(mr, pl) && !n.isConfigPaused() {
			replace = append(replace, r)
		} else {
			p.updateInPlace(mr, r)
		}
	}
	if len(replace) > 0 {
		p.classifyReplicas(mr.mod).surgeUpdate(mr, replace)
	}
}

// updatePaused gives the desired revision to a stopped placement, once other placements have proven
// that revision. The placement's files and accounts stay in force while it is stopped, so their
// update must not wait for the node to be resumed.
func (p *plan) updatePaused(mr *moduleRollout, r placementRef) {
	mod := mr.mod
	n, pl := p.resolve(r)
	if !pl.StopConfirmed() || !n.isReachable() || n.mustKeepModule(mod.name) {
		return
	}
	if n.isConfigPaused() || mr.isOnHold() {
		return
	}
	// If no running placement can try the revision first, do not wait for that. A version is tried even so,
	// unless an operator has stopped all the module's virtual machines.
	c := &mr.progress
	mayUpdate := !mr.isEarly(n) && (mr.canaryPassed() || c.lacksCanary())
	if mr.changesVersion() {
		mayUpdate = mod.mayGetDesiredVersion(n) || c.stopped == c.total || p.revokesWithoutCanary(mod, pl)
	}
	if !mayUpdate || p.revisionBlocker(mr, n, pl) != nil {
		return
	}
	p.reportDone(mr.subjectOf(n, pl), updatedWhileStopped, pl.Name, n.title(), mr.describeChange(pl))
	pl = n.editPlacement(r.at)
	p.setRevision(mr, n, pl)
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
func (p *plan) updateRank(mr *moduleRollout, r placementRef) int {
	n, pl := p.resolve(r)
	isUnproven := pl.Unverified != nil || pl.Replaces != "" && !n.isServing(r.at)
	switch {
	case isUnproven && !mr.isStable(pl):
		return rankObsolete
	case p.isWithdrawn(pl, api.WithdrawForRestart):
		return rankWithdrawn
	case n.isDoubtful(r.at), n.isServing(r.at) && (n.isFailing(pl.Module) || n.wasReverted(pl)):
		return rankDoubtful
	case n.isServing(r.at):
		return rankServing
	}
	return rankDown
}

// updatesBySurge reports whether the rollout updates placement pl by starting a replacement first, rather
// than by a restart. For a new secret, it does so only if a restart would take the module below its minimum
// number of healthy placements. Other inputs belong to the placement's node, or would change with it.
func (p *plan) updatesBySurge(mr *moduleRollout, pl *api.BlueprintPlacement) bool {
	mod, m := mr.mod, mr.mod.desired
	if !m.Surges() || mr.isForced() {
		return false
	}
	// Do not replace a placement with data if the module cannot show that another placement has a copy.
	if mr.isUpdated(pl) || p.lacksEvidence(mod, pl) {
		return false
	}
	if mr.changesVersion() {
		return pl.Version != m.Version
	}
	return mr.changesSecret() && p.interrupts(mr, pl) && mod.pace().Minimum >= m.Place.Replicas
}

// updateInPlace gives a placement, on its current node, what the rollout changes.
func (p *plan) updateInPlace(mr *moduleRollout, r placementRef) {
	mod := mr.mod
	n, pl := p.resolve(r)
	if n.mustKeepPlacements() {
		return // the node is missing or its declaration is invalid, which is already reported
	}
	about := mr.subjectOf(n, pl)
	wait := func(reason string) {
		if mr.changesVersion() {
			p.reportWait(about, updateWaits, pl.Name, n.title(), pl.Version, reason)
		} else {
			p.reportWait(about, inputsWait, pl.Name, n.title(), mr.describeChange(pl), reason)
		}
		p.reportTurn(mr, n, reason)
		if p.isWithdrawn(pl, api.WithdrawForRestart) {
			mr.countChange() // it has left DNS, and keeps its slot in the batch while it waits
		}
	}
	cause, reason := p.updateWait(mr, n, r.at)
	if reason != "" {
		wait(reason)
		return
	}
	if mr.changesVersion() && isUnselectedReplica(n, pl, mod.desired) {
		return // it gets the version by being replaced, and placeReplicas has reported what that waits for
	}
	if reason := p.revisionBlocker(mr, n, pl); reason != nil {
		if !isEndingConflict(reason) {
			p.reportRefusal(about, nodeRejectsUpdate, pl.Name, n.title(), mr.describeChange(pl), reason)
			p.adviseSetting(reason)
		} else if text := p.swapResources(r, reason); text != "" {
			wait(text)
		}
		return
	}
	if reason := p.handOverWait(mr, n, pl); reason != "" {
		wait(reason)
		return
	}
	s := stop{cause: cause, n: n, indexes: p.withRestartedNeighbors(n, r.at, mr.revised(pl)), within: mr}
	isPaced := cause.inRollout && !mr.isForced()
	if isPaced && mr.isAutomatic() {
		if reason := p.neighborBatchWait(n, s.indexes[1:]); reason != "" {
			wait(reason)
			return
		}
	}
	if isPaced && !p.isWithdrawalRunning(n, r.at, 0) {
		// Probe the node only once all other checks have passed, so that a blocked rollout causes no probes.
		s.ready = func() string {
			if !p.confirmResponsive(mr, n) {
				return "waiting for its agent to respond"
			}
			return p.confirmRemaining(mr, pl)
		}
	}

	// Judge the placement's state before the restart overwrites it. A stable placement has the revision that
	// the rollout started from.
	isStable := mr.isStable(pl)
	// One client that has stayed down with an earlier list must not halt every later list. If a second client
	// fails too, the lists are the likely cause, and no further client is put at risk.
	isOnlyFailedClient := mr.isAutomatic() && mr.progress.failed == 1
	isExcusable := isStable || isOnlyFailedClient
	isDown := pl.Unverified != nil && !n.needsBudget(r.at)
	hadFailed := isDown && isExcusable && p.verificationFailure(mod.desired, n, r.at) != ""
	// If the node had trouble even with a revision that is known to work, a failure after this update is more
	// likely due to the node, such as its labels or values, than to the new revision. A report from
	// before the placement's current revision shows no such trouble: it may be about a version that was just
	// rolled back.
	failsWithRevision := n.isDoubtful(r.at) && n.seen().Reconciled >= pl.Since
	hadTrouble := n.wasReverted(pl) || failsWithRevision
	revisionWasNotAtFault := isStable || pl.Unverified == nil || pl.Unverified.AlreadyFailing
	blamesNode := hadTrouble && revisionWasNotAtFault
	dependents, earlier := p.findDependents(n, s.indexes), pl.Unverified
	if p.hasLostDependents(mr, n, r.at) {
		dependents = slices.DeleteFunc(dependents, n.isDown)
	}
	if w := p.requestStop(s); w.reason != "" {
		wait(w.reason)
		return
	}
	pl = n.editPlacement(r.at)
	if mr.changesVersion() && pl.Version != mod.target {
		p.reportDone(about, placementUpdated, pl.Name, n.title(), mod.target, pl.Version)
	} else {
		p.reportDone(about, inputsUpdated, pl.Name, n.title(), mr.describeChange(pl))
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
	p.setRevision(mr, n, pl)
	pl.Dependents = dependents
	mr.claimVerification(pl, earlier)
	if n.isReachable() {
		mr.countChange()
		if mr.wasNotWorking(n, pl) {
			mr.progress.down++
		}
	}
}

// claimVerification records that the verification of pl, which the rollout has just changed, is about that
// change. earlier is the verification that this has interrupted, or nil. Whatever it was about remains to be
// verified.
func (mr *moduleRollout) claimVerification(pl *api.BlueprintPlacement, earlier *api.Verification) {
	v := *pl.Unverified
	switch {
	case mr.rollout == nil:
	case earlier == nil:
		v.Rollouts = []string{mr.rollout.ID}
	case len(earlier.Rollouts) > 0:
		v.Rollouts = []string{mr.rollout.ID}
		for _, id := range earlier.Rollouts {
			// A rollout that is gone may have left its version to the module's next rollout.
			if other := cmp.Or(mr.mod.findRollout(id), &mr.mod.moduleRollout).rollout; other != nil {
				v.Rollouts = append(v.Rollouts, other.ID)
			}
		}
		v.Rollouts = slices.Compact(slices.Sorted(slices.Values(v.Rollouts)))
	}
	pl.Unverified = &v
}

// revised returns a copy of pl with everything that the rollout changes.
func (mr *moduleRollout) revised(pl *api.BlueprintPlacement) *api.BlueprintPlacement {
	next := *pl
	if mr.changesVersion() {
		next.Version = mr.mod.target
	}
	mr.setInputs(&next, api.InputChange.Target)
	return &next
}

// setInputs gives pl the given value of each input that the rollout changes.
func (mr *moduleRollout) setInputs(pl *api.BlueprintPlacement, valueOf func(api.InputChange) string) {
	for _, c := range pl.Changes {
		if mr.owns(c) {
			pl.SetInput(c.Name, valueOf(c))
		}
	}
}

// describeChange names what the rollout changes on pl, as in "version 3" or "the new value workers".
func (mr *moduleRollout) describeChange(pl *api.BlueprintPlacement) string {
	if mr.changesVersion() {
		return fmt.Sprintf("version %d", mr.mod.target)
	}
	var names []string
	for _, c := range pl.Changes {
		if mr.owns(c) {
			names = append(names, c.Name)
		}
	}
	if mr.rollout.RollbackOf != "" {
		return "the earlier " + api.DescribeInputs(names)
	}
	return "the new " + api.DescribeInputs(names)
}

// setRevision gives pl, a placement of node n, everything that the rollout changes. pl must come from
// editPlacement, so that it is not shared with the previous blueprint.
func (p *plan) setRevision(mr *moduleRollout, n *node, pl *api.BlueprintPlacement) {
	if mr.changesVersion() {
		p.setVersion(n, pl, mr.mod.target)
	}
	p.applyChanges(mr, pl)
}

// setVersion gives pl another module version, and updates the free capacity of its node n. pl must come
// from editPlacement.
func (p *plan) setVersion(n *node, pl *api.BlueprintPlacement, version int64) {
	if old := p.versionOf(pl); old != nil && p.capacityComputed {
		n.free = n.free.Plus(old.Demand()).Minus(p.versions[versionKey{pl.Module, version}].Demand())
	}
	p.assignDisks(n, pl, version)
	if version > pl.Version { // the newer version says what access the placement has
		pl.Revocations = slices.DeleteFunc(slices.Clone(pl.Revocations), func(r resource.Revocation) bool { return !blueprint.FollowsInputs(r) })
		p.forgetUndoneKeys(pl)
	}
	pl.Version = version
}

// mayNeedPeers reports whether the placements of m may need each other to become
// healthy, as the members of a cluster do.
func (p *plan) mayNeedPeers(m *module.Module) bool {
	hasStatefulReplicas := m.Place.Replicas > 0 && m.HoldsData()
	return len(m.Place.Pinned) > 0 || hasStatefulReplicas || p.inputsOf(m).usesPeers
}

// revisionBlocker returns why the rollout cannot change placement pl on node n, or nil.
func (p *plan) revisionBlocker(mr *moduleRollout, n *node, pl *api.BlueprintPlacement) rejection {
	if variables, data := movedData(pl, p.versionOf(pl), mr.revised(pl).Inputs); len(variables) > 0 && !pl.AbandonedPath {
		return inputMovesData.with(data)
	}
	if mr.changesVersion() {
		return p.updateBlocker(n, pl, mr.mod.desired)
	}
	if n.mustKeepModule(pl.Module) {
		return rendersInvalid
	}
	return nil
}

// removeUnselected removes placement r, which its module no longer selects by labels or by name. It
// returns what the removal waits for, or "". Such removals go one batch at a time. reasonText explains
// the removal in the plan report.
func (p *plan) removeUnselected(mod *moduleState, r placementRef, reasonText string) string {
	n, pl := p.resolve(r)
	p.countRemovals(mod)
	switch {
	case mod.isForced():
	case p.holdsRemoval(mod, n) && !n.isUnhealthy(r.at):
		return mod.holdReason()
	case mod.isEarly(n) && p.isRemovedByRollout(mod, n):
		return p.groupWait(&mod.moduleRollout, n)
	case n.needsBudget(r.at) && !p.isWithdrawn(pl, api.WithdrawForRemoval) && mod.removing >= mod.batchSize():
		return "waiting for other placements to be removed"
	}
	return p.stopPlacement(forUnselect, r, reasonText)
}

// holdsRemoval reports whether the rollout of the module's version is on hold, and may be why node n is no longer
// selected.
func (p *plan) holdsRemoval(mod *moduleState, n *node) bool {
	return mod.isOnHold() && p.isRemovedByRollout(mod, n)
}

// isRemovedByRollout reports whether the rollout of the module's version may be why node n is no longer selected.
// If the earlier version does not select n either, its labels have changed, which is another change.
func (p *plan) isRemovedByRollout(mod *moduleState, n *node) bool {
	if mod.isFirst() {
		return false
	}
	earlier := p.versions[versionKey{mod.name, mod.rollout.From.Version}]
	isRollback := mod.rollout.RollbackOf != "" // its earlier version has the new rule too
	return earlier == nil || isRollback || selectsNode(earlier, n.input)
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
	// validateModule refuses a new version that would lose a guest's disks, but does not check an older
	// version to which a rollback returns.
	if pl.Guest != "" && m.Guest() != nil && m.GuestChange(old) != "" {
		return guestLosesData.with(m.GuestChange(old))
	}
	if reason := p.dropBlocker(pl, m); reason != nil {
		return reason
	}
	if _, reason := p.grantDisks(n, pl, m); reason != nil {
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
	return p.conflictReason(n, old, m)
}
