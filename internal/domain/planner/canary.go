package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// This file decides when the canary of a module's rollout has passed, and what may run until then. Its
// size is the module's Rollout.CanarySize. Reboots and patches have their own canary, in reboot_start.go.

// canaryPassed reports whether the desired revision may spread beyond the first few placements (the
// canary), which must normally be verified first.
func (mr *moduleRollout) canaryPassed() bool {
	r := mr.rollout
	if !mr.isRollingOut() || r.Forced || r.Revokes {
		return true
	}
	if r.RollbackOf != "" && r.From.Version == r.To.Version {
		return true // a rollback to the stable revision needs no canary
	}
	c := &mr.progress
	if c.passed() >= mr.mod.desired.Rollout.CanarySize() {
		return true
	}
	// An update may have fewer placements to change than the canary's size. It passes once all are verified.
	return !mr.isFirst() && c.verified > 0 && c.outdated+c.inFlight == 0
}

// chooseStartVersion chooses what new placements run. Until the canary has passed and the last group has its turn, and
// while the rollout is paused or halted, they get the last version that is known to work, so that a
// failed version does not spread through new nodes or replacements.
func (p *plan) chooseStartVersion(mod *moduleState) {
	mod.startVersion = mod.desired
	if mod.rollout == nil {
		return
	}
	// If the module has no placements, its stable version may not fit any node, so use the desired one.
	neverRan := mod.progress.total == 0 && mod.rollout.Started == 0
	isProven := mod.canaryPassed() && !mod.holdsBackGroups()
	if !mod.isOnHold() && (isProven || neverRan) {
		return
	}
	if old := p.versions[versionKey{mod.name, mod.rollout.From.Version}]; old != nil && p.changesWorkload(&mod.moduleRollout) {
		// Run the old version, but with the desired version's placement rules and dependencies.
		stable := *old
		stable.Place, stable.After = mod.desired.Place, mod.desired.After
		mod.startVersion = &stable
	}
}

// mayGetDesiredVersion reports whether a stopped placement on node n may get the module's desired
// version. It may if the rollout's first trial (the canary) has passed, and the rollout is not
// paused or halted. On an unreachable node it also waits for the rollout to end, because the desired
// version may turn out to be faulty before the node returns.
func (mod *moduleState) mayGetDesiredVersion(n *node) bool {
	if mod.startVersion != mod.desired || mod.isOnHold() {
		return false
	}
	return n.isReachable() || !mod.isRollingOut()
}

// isSurplusCanary reports whether pl should go back to the version from before the rollout when it starts
// again. It should if a drain stopped pl while it was the canary (the first to try the new version),
// another placement has taken over that role, and pl has no data that the old version might be unable
// to read.
func (p *plan) isSurplusCanary(mod *moduleState, pl *api.BlueprintPlacement) bool {
	if !mod.isUpdated(pl) || mod.canaryPassed() || mod.progress.updated < mod.desired.Rollout.CanarySize() {
		return false
	}
	return mod.desired.RollsBack() || (&replicaSet{p: p, mod: mod}).isActiveReplacement(pl)
}

// revokesWithoutCanary reports whether the desired version removes an SSH key from the stopped
// placement pl, and the module has no running placement that could be its canary. The update must
// not wait then, or the key would keep working for as long as the node is drained.
func (p *plan) revokesWithoutCanary(mod *moduleState, pl *api.BlueprintPlacement) bool {
	if mod.isOnHold() || !mod.progress.lacksCanary() {
		return false
	}
	kept := blueprint.Keys(mod.desired)
	return slices.ContainsFunc(blueprint.Keys(p.versionOf(pl)), func(access resource.Access) bool {
		return !slices.Contains(kept, access)
	})
}
