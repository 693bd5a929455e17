package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// A failure on a node that was already failing says little about a new version. Such a node becomes
// the canary only if no other node can, and a failure there does not hold up the rollout on other
// nodes.

// isFailing reports whether something on the node is known not to work, apart from the placements of
// the named module. A placement that is starting or migrating counts only if its resources could not
// be applied, because it is not expected to be healthy yet.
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
		if n.anyPlacement(func(pl *api.BlueprintPlacement) bool {
			if pl.ID != seen.ID || pl.Module == name || !pl.Declared() {
				return false
			}
			shouldBeHealthy := pl.Unverified == nil && !pl.InMigration() && !wasMigrating(seen)
			return seen.Failed || shouldBeHealthy
		}) {
			return true
		}
	}
	return s.OwnFailed
}

// markAlreadyFailing records that the node of pl was already failing when pl was started. pl.Unverified
// must not be nil, and pl must not be shared with an earlier blueprint.
func markAlreadyFailing(pl *api.BlueprintPlacement) {
	pl.Unverified = new(*pl.Unverified) // copy it, because it is shared between blueprints
	pl.Unverified.AlreadyFailing = true
}

// noteFailingNode marks pl, which has just been started, as AlreadyFailing if something else on the node
// is failing. The exception is a placement that worked on this node until it was restarted just now. If
// such a placement fails, its new revision is the likely cause.
func (n *node) noteFailingNode(pl *api.BlueprintPlacement) {
	if pl.Unverified != nil && !pl.Unverified.Restarted && n.isFailing(pl.Module) {
		markAlreadyFailing(pl)
	}
}

// clearAlreadyFailing clears the mark AlreadyFailing of the node's placement at the given index, once the
// node has recovered. A later failure of the placement then counts against its rollout again. If the
// placement was restarted or has failed its verification, the mark stays until the placement itself is up.
func (p *plan) clearAlreadyFailing(m *module.Module, n *node, at int) {
	pl := &n.planned.Placements[at]
	v := *pl.Unverified
	if !v.AlreadyFailing || n.currentReport(at) == nil || n.isFailing(m.Name) {
		return
	}
	if !n.up[at] && (v.Restarted || p.verificationFailure(m, n, at) != "") {
		return
	}
	// isFailing ignores a failed placement once it is restarted, although it may not work yet. So also wait
	// until the placements of all other modules on the node are available.
	for i := range n.planned.Placements {
		if other := &n.planned.Placements[i]; other.Module != m.Name && other.Declared() && !n.isAvailable(other, i) {
			return
		}
	}
	v.AlreadyFailing = false
	n.editPlacement(at).Unverified = new(v)
	p.reportDone(n.subjectOf(pl), failureCountsAgain, pl.Name, n.title())
}

// failedAsExpected reports whether the node's placement at the given index has failed verification,
// on a node that was already failing when the placement started.
func (p *plan) failedAsExpected(mod *moduleState, n *node, at int) bool {
	v := n.planned.Placements[at].Unverified
	if v == nil || !v.AlreadyFailing {
		return false
	}
	return n.isReachable() && p.verificationFailure(mod.desired, n, at) != ""
}

// hasWorkingNode reports whether a module's desired revision can be tried on a reachable node that is
// not failing.
func (p *plan) hasWorkingNode(mod *moduleState) bool {
	for i := range p.nodes {
		n, m := &p.nodes[i], mod.desired
		if !n.isReachable() || n.isConfigPaused() || n.isFailing(mod.name) {
			continue
		}
		at := slices.IndexFunc(n.planned.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.Module == mod.name && pl.Declared()
		})
		if at >= 0 && !n.isDoubtful(at) && !p.failedAsExpected(mod, n, at) {
			return true
		}
		runsEverywhere := m.Place.EachNode || m.Place.EachDisk
		if at < 0 && runsEverywhere && p.misfitReason(n, m) == nil {
			return true
		}
	}
	return false
}

// mayLackSpare reports whether the module may be unable to spare any of its outdated placements for a
// restart, so that a new placement must be the canary. That is so if all the outdated placements are
// serving, and the module either has no more available placements than its minimum, or has an ok_to_stop
// command, which could refuse the restart.
func (mod *moduleState) mayLackSpare() bool {
	if mod.progress.serving < mod.progress.outdated {
		return false
	}
	minimum := mod.pace().Minimum
	isAtMinimum := minimum > 0 && mod.available <= minimum
	return isAtMinimum || mod.desired.Commands().OKToStop != nil
}

// awaitsWorkingCanary reports whether the rollout must wait for a working node as its canary,
// instead of trying a node that is already failing. It must wait if a working node could become the canary
// as soon as it answers a health probe, or if a canary has already failed on a failing node.
func (mr *moduleRollout) awaitsWorkingCanary() bool {
	if mr.canaryPassed() {
		return false
	}
	awaitsProbes := mr.probes > 0 || mr.mod.evidence != nil && mr.mod.evidence.waiting > 0
	return awaitsProbes || mr.progress.expectedFailures > 0
}

// surgeRejection returns why node n cannot take the replacement of an outdated replica, or nil. A canary
// that fails on a failing node frees its slot, so without this check a defective version would reach one
// failing node after another.
func (mod *moduleState) surgeRejection(n *node) rejection {
	if mod.awaitsWorkingCanary() && n.isFailing(mod.name) {
		return unfitForCanary
	}
	return n.staleDataReason(mod.name)
}
