package planner

import (
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// If a change cuts a node off from the control plane, its agent reverts the change, one placement at
// a time. The agent then keeps that change out of later declarations by itself. This file has the
// planner's response to such reverts, and to the rollback of a version.

// revertAllowance is how long a node may take to apply a change that disconnects it, to revert the
// change and to reconnect. It is in addition to the confirmation period, for which the agent tries to
// reach the control plane before it reverts.
const revertAllowance = 5 * time.Minute

// revertOf returns the agent's revert of the latest change to a placement, or nil.
func (n *node) revertOf(pl *api.BlueprintPlacement) *resource.Revert {
	s := n.seen()
	if s == nil || s.Reconciled < max(pl.Since, pl.AsOf) {
		return nil // any revert is about an earlier change
	}
	for i := range s.Reverts {
		if s.Reverts[i].Part == pl.ID {
			return &s.Reverts[i]
		}
	}
	return nil
}

// wasReverted reports whether the agent has reverted a placement's latest change, and has found that
// change to be what cut the node off, so that it does not try the change again.
func (n *node) wasReverted(pl *api.BlueprintPlacement) bool {
	r := n.revertOf(pl)
	return r != nil && !r.Retrying
}

// isStartReverted reports whether the agent has reverted the latest start or restart of a placement. The
// agent's reports are then about the placement as it was before.
func (n *node) isStartReverted(pl *api.BlueprintPlacement) bool {
	return pl.Unverified != nil && pl.Since > 0 && n.revertOf(pl) != nil
}

func describeRevert(r *resource.Revert) string {
	if !r.IsStanding() {
		return "its node reverted the change and will try it again: " + r.Reason
	}
	return "its node reverted the change: " + r.Reason
}

// revertTimeout returns how long after a change node n should have reverted it and reconnected, or
// zero if the node reverts no changes. Each placement may set how long the agent tries to reach the
// control plane before it reverts. The longest such period counts, because any placement's change may
// be the one that cut the node off.
func (p *plan) revertTimeout(n *node) time.Duration {
	var period time.Duration
	for i := range n.planned.Placements {
		pl := &n.planned.Placements[i]
		if m := p.versionOf(pl); m != nil && m.Confirm != "" && pl.InDeclaration() {
			period = max(period, (&resource.Declaration{Confirm: m.Confirm}).ConfirmTimeout())
		}
		if p.mayChangeNetwork(n, pl) {
			period = max(period, resource.NetworkConfirm)
		}
	}
	if period == 0 {
		return 0
	}
	return max(period, resource.NetworkConfirm) + revertAllowance
}

// mayChangeNetwork reports whether an unfinished change of pl adds, changes or drops the node's network
// configuration.
func (p *plan) mayChangeNetwork(n *node, pl *api.BlueprintPlacement) bool {
	if pl.Unverified == nil {
		return p.isRemovingNetwork(n, pl)
	}
	if r := p.moduleRollouts[pl.Module]; r != nil && !r.State.Ended() {
		if from := p.versions[versionKey{pl.Module, r.From.Version}]; from != nil && from.HasNetwork() {
			return true
		}
	}
	return p.hasNetwork(pl)
}

// restoreReverted handles the placements whose agent has reverted the change that a rollout made, once that
// rollout is paused or halted. In the blueprint, each returns to what it had before the rollout. If there is
// nothing to return to, the placement is removed, but only if it has never worked and is not a replica.
func (p *plan) restoreReverted(mr *moduleRollout) {
	if !mr.isRollingOut() || !mr.isOnHold() {
		return
	}
	mod := mr.mod
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		switch {
		case !mr.isUpdateReverted(n, pl):
		case !mr.isFirst() && !mr.isStable(pl):
			p.stopPlacement(forCatchUp, r, "")
			pl = n.editPlacement(r.at)
			mr.setInputs(pl, stableValue)
			if mr.changesVersion() {
				p.assignDisks(n, pl, mr.rollout.From.Version)
				pl.Version = mr.rollout.From.Version
			}
			p.reportDone(mr.subjectOf(n, pl), returnedAfterRevert, pl.Name, n.title(), pl.Version)
		case pl.State != api.PlacementReserved || pl.Unverified.Restarted:
			p.reportNote(n.subjectOf(pl), staysDespiteRevert, pl.Name, n.title())
		case mod.desired.Place.Replicas == 0:
			p.stopPlacement(forDiscard, r, "its node reverted the change")
		}
	}
}

// isUpdateReverted reports whether pl was started with what the rollout changes, its
// node n has reverted that change, and the planner may change the node's placements now.
func (mr *moduleRollout) isUpdateReverted(n *node, pl *api.BlueprintPlacement) bool {
	if pl.Unverified == nil || !pl.Declared() || mr.isVerifyingOther(pl) {
		return false
	}
	if !mr.covers(pl) || !mr.isUpdated(pl) {
		return false
	}
	return n.wasReverted(pl) && !n.mustKeepPlacements()
}

// retryReverted handles the placements that got a rollout's change after the rollout had
// completed, and whose agent reverted that change. An unrelated outage can cause such a revert, but
// only a person can tell whether it did. So retryReverted asks for an operator's attention, and
// applies the change again once the rollout is resumed.
func (p *plan) retryReverted(mr *moduleRollout) {
	if mr.rollout == nil || mr.rollout.State != api.RolloutCompleted {
		return
	}
	for _, r := range mr.mod.placements {
		switch n, pl := p.resolve(r); {
		case !mr.isUpdateReverted(n, pl) || !n.isReachable():
		case pl.Unverified.StartedAt.Before(mr.rollout.ResumedAt):
			p.retryPlacement(mr.rollout, r)
		case !n.revertOf(pl).Requested:
			about := n.subjectOf(pl).because(api.PlanChangeReverted)
			p.reportNeed(about, api.AttentionApplyFailed, retryRemedy(n.planned.ID),
				revertedVersionNeedsRetry,
				pl.Name, n.title(), pl.Version, describeRevert(n.revertOf(pl)))
		}
	}
}

// retryRequested restarts the placements whose agent asks to try a reverted change again. A node
// gets one attempt at a time, so that its agent can tell which change cuts it off.
func (p *plan) retryRequested(mod *moduleState) {
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		revert := n.revertOf(pl)
		if revert == nil || !revert.Requested || !pl.Declared() {
			continue
		}
		if n.mustKeepPlacements() || !n.isReachable() {
			continue
		}
		var reason string
		if latest := max(n.planned.Generation, n.newGeneration); n.seen().Reconciled < latest {
			reason = n.lagReason(latest)
		} else {
			reason = p.stopPlacement(forRetry, r, "")
		}
		if reason != "" {
			p.reportWait(n.subjectOf(pl), reapplyWaits, pl.Name, n.title(), reason)
			continue
		}
		pl = n.editPlacement(r.at)
		n.noteFailingNode(pl)
		p.reportDone(n.subjectOf(pl), reappliedAfterRevert, pl.Name, n.title())
	}
}

// undoneAfter returns the value of api.Rollout.Undone for the module's next rollout. If that rollout
// goes back to an older version, the result records the SSH keys that the newer version removed, so
// that going back does not restore them. It is nil if no rollout of the module has ever gone back.
func (p *plan) undoneAfter(mod *moduleState) *api.UndoneVersion {
	last := mod.rollout
	if last == nil {
		return nil
	}
	earlier := last.Undone
	if earlier != nil && last.State != api.RolloutRolledBack && last.To.Version != mod.target {
		earlier = earlier.Accepted() // an operator has chosen a version since
	}
	undone := p.versions[versionKey{mod.name, last.To.Version}]
	if undone == nil || undone.Version <= mod.target {
		return earlier
	}
	u := blueprint.Undo(earlier, undone, blueprint.Keys(mod.desired))
	if u.Version == undone.Version && last.State == api.RolloutRolledBack {
		u.Unaccepted, u.Reason = true, last.Reason
	}
	return &u
}

// redeclareRevoked gives a new declaration to each node whose SSH keys change because the module's
// record of keys that must stay revoked (api.Rollout.Undone) changes. The arguments before and after
// are the old and the new record. Nothing is restarted, so the disruption budget does not apply.
func (p *plan) redeclareRevoked(mod *moduleState, before, after *api.UndoneVersion) {
	if before == after {
		return
	}
	differs := map[int64]bool{} // by version
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if _, known := differs[pl.Version]; !known {
			differs[pl.Version] = blueprint.RevokesDifferently(before, after, p.versionOf(pl))
		}
		if differs[pl.Version] && pl.InDeclaration() && !n.hasLeftFleet() {
			n.bumpGeneration()
			p.reportDone(n.subjectOf(pl), removedKeysStayRemoved, pl.Name, n.title(), after.Version)
		}
	}
}

// rollBack rolls back the module's failed rollout r, or halts it if a node cannot take the earlier version.
func (p *plan) rollBack(mod *moduleState, r *api.Rollout, failure string) {
	if old := p.versions[versionKey{mod.name, r.From.Version}]; old != nil && r.Kind == api.RolloutModule {
		if reason := p.rollbackBlocker(mod, old.WithRuleOf(mod.desired)); reason != "" {
			p.transition(r, lifecycle.HaltRollout, fmt.Sprintf("%s; cannot return to version %d: %s", failure, old.Version, reason))
			return
		}
	}
	p.transition(r, lifecycle.UndoRollout, failure)
}

// RollbackBlocker returns why a placement cannot return to version m on its node, or "". It does not
// check whether m drops data, because an operator can accept that.
func RollbackBlocker(in Input, m *module.Module) string {
	p := loadPlan(&in, newInvalidDeclarations())
	return p.rollbackBlocker(p.moduleState(m.Name), m)
}

// InputRollbackBlocker returns why a placement cannot return to the inputs that it had before rollout r, or "".
func InputRollbackBlocker(in Input, r api.Rollout) string {
	p := loadPlan(&in, newInvalidDeclarations())
	mr := &moduleRollout{mod: p.moduleState(r.Module), rollout: &r}
	for _, placement := range mr.mod.placements {
		n, pl := p.resolve(placement)
		if pl.HasEnded() || !mr.covers(pl) {
			continue
		}
		restored := *pl
		mr.setInputs(&restored, stableValue)
		if _, data := movedData(pl, p.versionOf(pl), restored.Inputs); data != "" {
			return fmt.Sprintf("%s on %s would leave its data behind (%s)", n.nameOf(pl), n.title(), data)
		}
	}
	return ""
}

func (p *plan) rollbackBlocker(mod *moduleState, m *module.Module) string {
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		isTrial := pl.Replaces != "" && pl.State == api.PlacementReserved // the rollback discards or repairs it
		if pl.HasEnded() || pl.Version == m.Version || isTrial {
			continue
		}
		if n.seen() == nil || n.mustKeepModule(mod.name) || p.isUnwanted(n, pl, m) {
			continue
		}
		reason := p.unmetRequirement(n, m)
		if !m.Surges() { // otherwise the placement is replaced, and needs no room on this node
			released := *pl
			released.AbandonedFor = m.Version
			reason = p.updateBlocker(n, &released, m)
		}
		if reason != nil {
			return fmt.Sprintf("the node of %s, %s, is %v", n.nameOf(pl), n.title(), reason)
		}
	}
	return ""
}

// recordRuleChanges reports each desired version that has another placement rule than in the parent blueprint.
// If that changes whether the version may run twice, its nodes get new declarations, which restart nothing.
func (p *plan) recordRuleChanges() {
	for _, mod := range p.order {
		if mod.withFormerRule == nil {
			continue
		}
		p.rolloutsChanged = true
		p.reportDone(subject{module: mod.name}, ruleChanged, mod.desired.Version, mod.name, mod.desired.Place)
		for _, r := range mod.placements {
			n, pl := p.resolve(r)
			mayDeclare := pl.InDeclaration() && !n.hasLeftFleet() && !n.mustKeepPlacements()
			if mayDeclare && mod.withFormerRule.IsExclusive() != mod.desired.IsExclusive() {
				n.bumpGeneration()
			}
		}
	}
}
