package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// spareProbes is how many more nodes than there is room for are asked to confirm that
// they are alive, so that a few dead ones do not delay a rollout.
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
		if pl.Version == k.target.Version || !pl.InDeclaration() || n.keepsPlacements() || n.fallback.modules[k.name] {
			continue
		}
		if old := p.versionOf(pl); old == nil || !p.sameWorkload(old, k.desired) || !sameSecrets(revisionOf(pl), k.target) ||
			p.dropBlocker(pl, k.desired) != nil {
			continue
		}
		// An unverified placement gets a new deadline, which may have to wait for the budget.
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

// room returns how many more placements may get the desired revision now.
func (k *moduleState) room() int {
	c := &k.progress
	switch {
	case k.isForced():
		return c.total + 1
	case k.isOnHold() || c.lost > 0:
		return 0
	case !k.canaryPassed():
		return k.desired.Rollout.CanarySize() - (c.updated - c.expected) - c.stopping
	}
	return k.batchSize() - (c.inFlight - c.down)
}

// paceReason explains why a module has no room for another change.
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

// countChange records that one more placement has the desired revision.
func (k *moduleState) countChange() {
	k.progress.updated, k.progress.inFlight = k.progress.updated+1, k.progress.inFlight+1
}

// confirmAlive reports whether a node has just answered, and asks it otherwise. A node
// that has died unnoticed must not be blamed on the next change.
func (p *plan) confirmAlive(k *moduleState, n *node) bool {
	if n.isFresh() {
		return true
	}
	if k.probes++; k.probes <= k.probeLimit() {
		p.requestProbe(n)
	}
	return false
}

// probeLimit returns how many nodes may be asked whether they are alive. It does not shrink as
// a plan uses up the room, or a batch that has left DNS would be asked in several rounds.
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
			if _, pl := p.at(r); !k.isUpdated(pl) && runsInPlace(pl) && !pl.InMigration() {
				old = append(old, r)
			} else if pl.DeclaredStopped() && !k.isUpdated(pl) {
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

// updatePaused gives the desired revision to a placement that has stopped, once others have proven
// it. Its files and accounts are in force, so they must not wait for the node to be resumed.
func (p *plan) updatePaused(k *moduleState, r ref) {
	n, pl := p.at(r)
	if !pl.StopConfirmed() || !n.isReachable() || n.keepsPlacements() || n.fallback.modules[k.name] {
		return
	}
	allStopped := k.progress.stopped == k.progress.total && !k.isOnHold() // no guest could prove it
	if !k.isProvenFor(n) && !allStopped && !p.revokesWithoutCanary(k, pl) || p.updateBlocker(n, pl, k.desired) != nil {
		return
	}
	p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d while it is stopped", pl.Name, n.title(), k.target.Version)
	pl = n.editPlacement(r.at)
	p.setRevision(n, pl, k.target)
	if n.bumpGeneration(); p.runsWhileDrained(pl) {
		p.startSuspended(k, r)
	}
}

// revokesWithoutCanary reports whether the desired version takes an SSH key from the stopped placement
// pl, and no running placement could prove it. The key would work for as long as the node is drained.
func (p *plan) revokesWithoutCanary(k *moduleState, pl *api.BlueprintPlacement) bool {
	if c := &k.progress; k.isOnHold() || c.outdated+c.updated > 0 {
		return false
	}
	kept := blueprint.Keys(k.desired)
	return slices.ContainsFunc(blueprint.Keys(p.versionOf(pl)), func(key resource.Access) bool {
		return !slices.Contains(kept, key)
	})
}

// The order in which placements are updated.
const (
	rankAbandoned = iota // unverified, or a failed replacement, with a revision that was abandoned
	rankWithdrawn        // it has left DNS for its restart, and so has its place in the batch
	rankServing
	rankDoubtful // may serve, but is not as declared, or its node is failing
	rankDown     // down for another reason, and so a poor canary
)

func (p *plan) updateRank(k *moduleState, r ref) int {
	switch n, pl := p.at(r); {
	case !k.isStable(pl) && (pl.Unverified != nil || pl.Replaces != "" && !n.isServing(r.at)):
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

// updatesBySurge reports whether an outdated placement is replaced rather than
// restarted. A new secret needs a replacement only if the minimum allows no restart.
func (p *plan) updatesBySurge(k *moduleState, pl *api.BlueprintPlacement) bool {
	m := k.desired
	return m.Surges() && !k.isForced() && !k.isUpdated(pl) && !p.lacksEvidence(k, pl) &&
		(pl.Version != m.Version || k.pace().Minimum >= m.Place.Replicas)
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
			k.countChange()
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
	s := stop{cause: cause, n: n, at: []int{r.at}}
	if cause == forUpdate && !k.isForced() && !p.isWithdrawalRunning(n, r.at, 0) {
		s.ready = func() string { // asked last, so that a blocked rollout probes nobody
			if !p.confirmAlive(k, n) {
				return "waiting for its agent to respond"
			}
			return ""
		}
	}
	hadFailed := k.isStable(pl) && pl.Unverified != nil && !n.needsBudget(r.at) && p.verificationFailure(k.desired, n, r.at) != ""
	// The node's own labels or values are then the likelier cause of another revert or failed apply.
	blamesNode := (n.wasReverted(pl) || n.isDoubtful(r.at)) &&
		(k.isStable(pl) || pl.Unverified == nil || pl.Unverified.AlreadyFailing)
	if w := p.requestStop(s); w.reason != "" {
		wait(w.reason)
		return
	}
	if pl = n.editPlacement(r.at); pl.Version == k.target.Version {
		p.reportDone(n.subjectOf(pl), "%s on %s is restarted with a new secret", pl.Name, n.title())
	} else {
		p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d (from %d)", pl.Name, n.title(), k.desired.Version, pl.Version)
	}
	if hadFailed {
		pl.Unverified = p.newVerification(n, false)
	}
	if n.noteFailingNode(pl); blamesNode {
		markAlreadyFailing(pl)
	}
	if p.setRevision(n, pl, k.target); n.isReachable() {
		if k.countChange(); k.wasNotWorking(n, pl) {
			k.progress.down++
		}
	}
}

// setRevision gives a writable placement another revision, and accounts for the change
// in its requests.
func (p *plan) setRevision(n *node, pl *api.BlueprintPlacement, to api.Revision) {
	if old := p.versionOf(pl); old != nil && p.capacityComputed {
		n.free = n.free.Plus(old.Demand()).Minus(p.defs[key{pl.Module, to.Version}].Demand())
	}
	pl.Version, pl.Secrets = to.Version, to.Secrets
}

// mayNeedPeers reports whether the placements of m may need each other to become
// healthy, as the members of a cluster do.
func (p *plan) mayNeedPeers(m *module.Module) bool {
	return len(m.Place.Pinned) > 0 || m.Place.Replicas > 0 && m.HoldsData() || p.inputsOf(m).usesPeers
}

// updateWait returns why it is not the turn of a placement to be updated, or else the cause of its restart.
func (p *plan) updateWait(k *moduleState, n *node, at int) (stopCause, string) {
	pl := &n.now.Placements[at]
	// What an abandoned revision left broken is repaired without pacing once the canary has
	// passed, or at once if no member is serving and a canary could not pass alone.
	repairs := pl.Unverified != nil && !k.isStable(pl) && !n.needsBudget(at) && !k.isOnHold() &&
		(k.canaryPassed() || p.mayNeedPeers(k.desired) && k.progress.serving == 0 && n.isReachable())
	switch reason := p.deferReason(n, pl); {
	case repairs && !n.isFrozen() && n.in.Disconnected:
		return forRepair, "" // so that the node does not return to a failed version
	case reason != "":
		return forUpdate, reason
	case n.in.Held: // it answers no probe, and may need several changes to be released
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
	case k.rollout.From.Version == 0:
	case !n.isReachable() && p.changesWorkload(k): // the revision may have failed by the time the node returns
		return "its node is disconnected"
	default:
		return ""
	}
	batched := m.Rollout.Batch != "" || m.IsConfirmed()
	switch paced := batched || m.Rollout.Canary != nil || p.minHealthy(m) > 0 && !p.mayNeedPeers(m); {
	case k.isOnHold() && (k.rollout.State == api.RolloutPaused || batched || !k.canaryPassed()):
		return k.holdReason()
	case !paced || k.canaryPassed() && !batched && n.isReachable():
		return ""
	case !n.isReachable():
		return "its node is disconnected"
	case k.room() <= 0, !k.canaryPassed() && k.progress.outdated > 0 && !k.mayLackSpare(): // a correction is tried where its predecessor ran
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

// removeUnselected removes a placement that its module's rule no longer selects, or returns why
// not yet. Such removals go one batch at a time.
func (p *plan) removeUnselected(k *moduleState, r ref, why string) string {
	n, pl := p.at(r)
	switch p.countRemovals(k); {
	case k.isForced():
	case k.isOnHold() && k.rollout.From.Version != 0 && !n.isUnhealthy(r.at):
		return k.holdReason()
	case n.needsBudget(r.at) && !p.isWithdrawn(pl, api.WithdrawForRemoval) && k.removing >= k.batchSize():
		return "waiting for other placements to be removed"
	}
	return p.stopPlacement(forUnselect, r, why)
}

// countRemovals sets k.removing, unless it is known.
func (p *plan) countRemovals(k *moduleState) {
	if k.removing < 0 {
		k.removing = 0
		for _, r := range k.all {
			if other, pl := p.at(r); p.isRemovingNetwork(other, pl) || (pl.State == api.PlacementRemoved && !pl.Gone() || p.isWithdrawn(pl, api.WithdrawForRemoval)) && other.isReachable() {
				k.removing++
			}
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
	if pl.Guest != "" && m.Guest() != nil && m.GuestChange(old) != "" { // an undo returns to a version that was valid before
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
	sibling := func(o api.BlueprintPlacement) bool { return o.Module == pl.Module && o.ID != pl.ID && !o.Gone() }
	if m.Place.Replicas > 0 && slices.ContainsFunc(n.now.Placements, sibling) && !m.AllowsTwoPerNode() {
		return hostsSibling
	}
	return p.conflictReason(n, m)
}
