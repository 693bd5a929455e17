package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// A node that is already failing says little about a new version. It is the canary only if no other
// node can be, and a failure there does not hold up the others.

// isFailing reports whether something on the node other than the given module is known not to work.
// A placement that is starting or migrating is not expected to be healthy yet.
func (n *node) isFailing(name string) bool {
	s := n.seen()
	if s == nil {
		return false
	}
	for i := range s.Placements {
		seen := &s.Placements[i]
		if seen.Healthy && !seen.Failing || seen.Locked {
			continue
		}
		if slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.ID == seen.ID && pl.Module != name && pl.Declared() &&
				(seen.Failed || pl.Unverified == nil && !pl.InMigration() && !wasMigrating(seen))
		}) {
			return true
		}
	}
	return s.OwnFailed
}

// markAlreadyFailing records on a writable placement that has just been started that its node was failing.
func markAlreadyFailing(pl *api.BlueprintPlacement) {
	pl.Unverified = new(*pl.Unverified)
	pl.Unverified.AlreadyFailing = true
}

// noteFailingNode calls markAlreadyFailing if the node is failing. A placement that worked there until
// now is evidence about its new revision all the same.
func (n *node) noteFailingNode(pl *api.BlueprintPlacement) {
	if pl.Unverified != nil && !pl.Unverified.Restarted && n.isFailing(pl.Module) {
		markAlreadyFailing(pl)
	}
}

// clearAlreadyFailing undoes markAlreadyFailing once the node has recovered, so that a later failure counts.
// A placement that has failed meanwhile, or was restarted after a failure of its own, must be up first.
func (p *plan) clearAlreadyFailing(m *module.Module, n *node, at int) {
	pl := &n.now.Placements[at]
	v := *pl.Unverified
	if !v.AlreadyFailing || n.currentState(at) == nil || n.isFailing(m.Name) {
		return
	}
	if !n.up[at] && (v.Restarted || p.verificationFailure(m, n, at) != "") {
		return
	}
	for i := range n.now.Placements { // one that failed may only have been restarted
		if other := &n.now.Placements[i]; other.Module != m.Name && other.Declared() && !n.isAvailable(other, i) {
			return
		}
	}
	v.AlreadyFailing = false
	n.editPlacement(at).Unverified = new(v)
	p.reportDone(n.subjectOf(pl), "a failure of %s on %s counts again: its node has recovered", pl.Name, n.title())
}

// failedAsExpected reports whether a placement has failed on a node that was failing before.
func (p *plan) failedAsExpected(k *moduleState, n *node, at int) bool {
	v := n.now.Placements[at].Unverified
	return v != nil && v.AlreadyFailing && n.isReachable() && p.verificationFailure(k.desired, n, at) != ""
}

// hasSoundNode reports whether a module's revision can be tried on a node that is not failing.
func (p *plan) hasSoundNode(k *moduleState) bool {
	for i := range p.nodes {
		n, m := &p.nodes[i], k.desired
		if !n.isReachable() || n.isFailing(k.name) {
			continue
		}
		at := slices.IndexFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.Module == k.name && pl.Declared()
		})
		if at >= 0 && !n.isDoubtful(at) && !p.failedAsExpected(k, n, at) {
			return true
		}
		if at < 0 && (m.Place.EachNode || m.Place.EachDisk) && p.misfitReason(n, m) == nil {
			return true
		}
	}
	return false
}

// mayLackSpare reports whether a module's outdated placements all serve, and may not be allowed
// to restart until it has more. A new placement must then be the canary.
func (k *moduleState) mayLackSpare() bool {
	least := k.pace().Minimum
	return k.progress.serving >= k.progress.outdated && (least > 0 && k.available <= least || k.desired.Commands().OKToStop != nil)
}

// awaitsSoundCanary reports whether failing nodes must leave the canary to the others. The others
// are offered it first, and one that waits only for probes may yet take it.
func (k *moduleState) awaitsSoundCanary() bool {
	return !k.canaryPassed() && (k.probes > 0 || k.evidence != nil && k.evidence.waiting > 0 || k.progress.expected > 0)
}
