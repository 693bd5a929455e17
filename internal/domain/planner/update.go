package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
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
// nothing, as when only the number of replicas differs.
func (p *plan) adoptVersion(k *moduleState) {
	for _, r := range k.all {
		n, pl := p.at(r)
		if pl.Version == k.target.Version || !pl.Declared() || n.keepsPlacements() || n.fallback.modules[k.name] {
			continue
		}
		if old := p.defs[key{k.name, pl.Version}]; old == nil || !p.sameWorkload(old, k.desired) || !sameSecrets(revisionOf(pl), k.target) {
			continue
		}
		p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d (from %d) without a restart", pl.Name, n.title(), k.target.Version, pl.Version)
		if pl.Unverified != nil && !n.up[r.at] {
			p.restartPlacement(n, r.at) // it is not running, so it gets a new deadline
		}
		n.editPlacement(r.at).Version = k.target.Version
		n.bumpGeneration()
	}
}

// room returns how many more placements may get the desired revision now.
func (k *moduleState) room() int {
	c := &k.progress
	switch {
	case k.isForced():
		return c.total + 1
	case k.holdReason() != "" || c.lost > 0:
		return 0
	case !k.canaryPassed():
		return k.desired.Rollout.CanarySize() - c.updated
	}
	return k.desired.Rollout.BatchSize(c.total) - c.inFlight
}

// paceReason explains why a module has no room for another change.
func (k *moduleState) paceReason() string {
	switch {
	case k.holdReason() != "":
		return k.holdReason()
	case k.progress.lost > 0:
		return fmt.Sprintf("%s disconnected after the update", api.Count(k.progress.lost, "node"))
	case !k.canaryPassed():
		return "waiting for the canary to be verified"
	}
	return "waiting for updated placements to be verified"
}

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
	if k.probes++; k.probes <= max(k.room(), 0)+spareProbes {
		p.requestProbe(n)
	}
	return false
}

// updatePlacements updates the remaining placements to their desired revisions. It runs
// after the steps that drain nodes, so that it accounts for the availability they used.
func (p *plan) updatePlacements() {
	for _, k := range p.order {
		if k.desired == nil || p.invalid.modules[k.name] {
			continue
		}
		var old []ref
		for _, r := range k.all {
			if _, pl := p.at(r); !k.isUpdated(pl) && pl.Declared() && pl.State != api.PlacementMoving {
				old = append(old, r)
			}
		}
		if len(old) == 0 {
			continue
		}
		k.progress = p.measureProgress(k)
		slices.SortStableFunc(old, func(a, b ref) int { return cmp.Compare(p.updateRank(a), p.updateRank(b)) })
		var replace []ref
		for _, r := range old {
			if _, pl := p.at(r); k.updatesBySurge(pl) {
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

// updateRank orders placements for updating. Those left over from a failed change come
// first. Those that are down for other reasons come last, as they make poor canaries.
func (p *plan) updateRank(r ref) int {
	switch n, pl := p.at(r); {
	case pl.Unverified != nil:
		return 0
	case n.up[r.at]:
		return 1
	}
	return 2
}

// updatesBySurge reports whether an outdated placement is replaced rather than
// restarted. A new secret needs a replacement only if the minimum allows no restart.
func (k *moduleState) updatesBySurge(pl *api.BlueprintPlacement) bool {
	m := k.desired
	return m.Surges() && !k.isForced() && !k.isUpdated(pl) && (pl.Version != m.Version || m.Minimum() >= m.Place.Replicas)
}

// updateInPlace updates a placement to the desired revision on its current node.
func (p *plan) updateInPlace(k *moduleState, r ref) {
	n, pl := p.at(r)
	if n.keepsPlacements() {
		return // the plan report already gives the reason
	}
	if reason := p.updateWait(k, n, r.at); reason != "" {
		p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d: %s", pl.Name, n.title(), pl.Version, reason)
		return
	}
	if reason := p.updateBlocker(k, n, pl); reason != "" {
		p.reportRefusal(n.subjectOf(pl), "cannot update %s on %s to version %d: node is %s", pl.Name, n.title(), k.desired.Version, reason)
		return
	}
	if pl.Version == k.target.Version {
		p.reportDone(n.subjectOf(pl), "%s on %s is restarted with a new secret", pl.Name, n.title())
	} else {
		p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d (from %d)", pl.Name, n.title(), k.desired.Version, pl.Version)
	}
	pl = p.restartPlacement(n, r.at)
	if pl.Version, pl.Secrets = k.target.Version, k.target.Secrets; n.isReachable() {
		k.countChange()
	}
}

// updateWait returns why a placement must wait for its update, or "".
func (p *plan) updateWait(k *moduleState, n *node, at int) string {
	pl := &n.now.Placements[at]
	// Once a revision has proven itself, it need not be paced where nothing is running.
	repairs := pl.Unverified != nil && !n.isServing(at) && k.canaryPassed() && k.holdReason() == ""
	switch reason := n.deferReason(pl); {
	case repairs && !n.isFrozen() && n.in.Disconnected:
		return "" // so that the node does not return to a failed version
	case reason != "":
		return reason
	case repairs || k.isForced():
		return ""
	case k.room() <= 0:
		return k.paceReason()
	}
	alive := p.confirmAlive(k, n)
	if reason := p.disruptionBlocker(k, n, at); reason != "" || alive {
		return reason
	}
	return "waiting for its agent to respond"
}

// firstPlacementWait returns why node n must wait for a module that has no stable
// revision yet, or "". Such a module goes to a canary first, and then to all the rest
// unless it asks for batches.
func (p *plan) firstPlacementWait(k *moduleState, n *node) string {
	m := k.desired
	if !k.isRollingOut() || k.starts != m || k.rollout.From.Version != 0 || k.isForced() {
		return ""
	}
	batched := m.Rollout.Batch != "" || m.Confirm != ""
	// Members of a cluster may need each other to become healthy.
	together := len(m.Place.Pinned) > 0 || p.inputsOf(m).usesPeers
	switch paced := batched || m.Rollout.Canary != nil || p.minHealthy(m) > 0 && !together; {
	case k.holdReason() != "" && (k.rollout.State == api.RolloutPaused || batched || !k.canaryPassed()):
		return k.holdReason()
	case !paced || k.canaryPassed() && !batched && n.isReachable():
		return ""
	case !n.isReachable():
		return "its node is disconnected"
	case k.room() <= 0:
		return k.paceReason()
	case k.progress.failed > 0 && !k.canaryPassed():
		return "the placement that failed before is the canary"
	case !p.confirmAlive(k, n):
		return "waiting for its agent to respond"
	}
	return ""
}

// unselectWait returns why a placement that its module's rule no longer selects may not
// be removed yet, or "". Such removals go one batch at a time.
func (p *plan) unselectWait(k *moduleState, n *node, at int) string {
	if k.isForced() {
		return p.dataBlocker(k, n, at)
	}
	if k.removing < 0 {
		k.removing = 0
		for _, r := range k.all {
			if other, pl := p.at(r); pl.State == api.PlacementRemoved && !pl.Ready && other.isReachable() {
				k.removing++
			}
		}
	}
	switch {
	case k.holdReason() != "" && k.rollout.From.Version != 0:
		return k.holdReason()
	case n.isServing(at) && k.removing >= k.desired.Rollout.BatchSize(k.progress.total):
		return "waiting for other placements to be removed"
	}
	return p.removalBlocker(k, n, at)
}

// updateBlocker returns why a placement cannot be updated in place, or "". The capacity
// that it already has counts as free.
func (p *plan) updateBlocker(k *moduleState, n *node, pl *api.BlueprintPlacement) string {
	if n.in.Seen == nil {
		return "missing an inventory"
	}
	if reason := p.unmetRequirement(n, k.desired); reason != "" {
		return reason
	}
	old, m := p.defs[key{pl.Module, pl.Version}], k.desired
	if old == nil {
		return ""
	}
	if m.Requests.DurableMiB != old.Requests.DurableMiB || m.Requests.TransientMiB != old.Requests.TransientMiB {
		return "unable to change the placement's disks; a new version must keep its disk requests"
	}
	p.computeCapacity()
	free := n.free.Plus(old.Requests).Minus(m.Requests)
	switch {
	case free.CPUMillis < 0 && m.Requests.CPUMillis > old.Requests.CPUMillis:
		return "short of CPU"
	case free.MemoryMiB < 0 && m.Requests.MemoryMiB > old.Requests.MemoryMiB:
		return "short of memory"
	case free.DiskMiB < 0 && m.Requests.DiskMiB > old.Requests.DiskMiB:
		return "short of disk space"
	}
	if reason := p.conflictReason(n, m); reason != "" {
		return reason
	}
	n.free = free
	return ""
}
