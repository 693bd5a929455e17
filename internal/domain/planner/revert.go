package planner

import (
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// An agent reverts a failed change for one placement at a time, and keeps it out of later declarations
// by itself. This file holds what the planner makes of that, and of rollbacks.

// revertAllowance is how long a node may take, besides its confirmation period, to apply a change
// that disconnects it, to revert it and to reconnect.
const revertAllowance = 5 * time.Minute

// revertOf returns the agent's revert of the latest change to a placement, or nil.
func (n *node) revertOf(pl *api.BlueprintPlacement) *resource.Revert {
	s := n.seen()
	for i := 0; s != nil && i < len(s.Reverts); i++ {
		if s.Reverts[i].Part == pl.ID && s.Reconciled >= max(pl.Since, pl.AsOf) {
			return &s.Reverts[i]
		}
	}
	return nil
}

// wasReverted reports whether the agent has found a placement's latest change to be at fault.
func (n *node) wasReverted(pl *api.BlueprintPlacement) bool {
	r := n.revertOf(pl)
	return r != nil && !r.Retrying
}

// lacksStart reports whether the agent reverted the start or restart of a placement, so that what it
// reports is about the form before.
func (n *node) lacksStart(pl *api.BlueprintPlacement) bool {
	return pl.Unverified != nil && pl.Since > 0 && n.revertOf(pl) != nil
}

func describeRevert(r *resource.Revert) string {
	if !r.IsStanding() {
		return "its node reverted the change and will try it again: " + r.Reason
	}
	return "its node reverted the change: " + r.Reason
}

// revertTimeout returns how long after a change a node should have reported that it reverted it, or
// zero if it reverts none. The longest period applies to all changes, whichever cut the node off.
func (p *plan) revertTimeout(n *node) time.Duration {
	var period time.Duration
	for i := range n.now.Placements {
		pl := &n.now.Placements[i]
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

// mayChangeNetwork reports whether an unfinished change of pl adds, changes or drops the node's network.
func (p *plan) mayChangeNetwork(n *node, pl *api.BlueprintPlacement) bool {
	if pl.Unverified == nil {
		return p.isRemovingNetwork(n, pl)
	}
	if r := p.moduleRollouts[pl.Module]; r != nil && !r.State.Ended() {
		if from := p.defs[key{pl.Module, r.From.Version}]; from != nil && from.HasNetwork() {
			return true
		}
	}
	return p.hasNetwork(pl)
}

// restoreReverted makes the blueprint agree with the nodes that reverted a rollout which is now paused or halted.
// It removes only a placement that has never worked.
func (p *plan) restoreReverted(k *moduleState) {
	for i := 0; k.isRollingOut() && k.isOnHold() && i < len(k.all); i++ {
		r := k.all[i]
		n, pl := p.at(r)
		switch from := k.rollout.From; {
		case !pl.Declared() || pl.Unverified == nil || !k.isUpdated(pl) || !n.wasReverted(pl) || n.keepsPlacements():
		case from.Version != 0 && !from.Equal(k.target):
			p.stopPlacement(forCatchUp, r, "")
			pl = n.editPlacement(r.at)
			pl.Version, pl.Secrets = from.Version, from.Secrets
			p.reportDone(n.subjectOf(pl), "%s on %s returns to version %d: its node reverted the change",
				pl.Name, n.title(), pl.Version)
		case pl.State != api.PlacementReserved || pl.Unverified.Restarted:
			p.reportNote(n.subjectOf(pl), "%s stays on %s although its node reverted the change: it has worked there",
				pl.Name, n.title())
		case k.desired.Place.Replicas == 0:
			p.stopPlacement(forDiscard, r, "its node reverted the change")
		}
	}
}

// retryReverted deals with the placements that got their revision after its rollout had completed, and
// whose node reverted it. An unrelated outage can cause that, but only a person can tell.
func (p *plan) retryReverted(k *moduleState) {
	for i := 0; k.rollout != nil && k.rollout.State == api.RolloutCompleted && i < len(k.all); i++ {
		switch n, pl := p.at(k.all[i]); {
		case pl.Unverified == nil || !pl.Declared() || !k.isUpdated(pl) || !n.wasReverted(pl) || n.keepsPlacements() || !n.isReachable():
		case pl.Unverified.StartedAt.Before(k.rollout.ResumedAt):
			p.retryPlacement(k.rollout, k.all[i])
		case !n.revertOf(pl).Requested:
			p.reportNeed(n.subjectOf(pl).because(api.PlanChangeReverted), api.AttentionApplyFailed, resource.RetryCommand(n.now.ID),
				"%s on %s lacks version %d: %s; to try again", pl.Name, n.title(), pl.Version, describeRevert(n.revertOf(pl)))
		}
	}
}

// retryRequested restarts the placements whose agent asks to try a reverted change again. A node
// gets one attempt at a time, so that it can tell which change cuts it off.
func (p *plan) retryRequested(k *moduleState) {
	for _, r := range k.all {
		n, pl := p.at(r)
		revert := n.revertOf(pl)
		if revert == nil || !revert.Requested || !pl.Declared() {
			continue
		}
		if n.keepsPlacements() || !n.isReachable() {
			continue
		}
		var reason string
		if latest := max(n.now.Generation, n.newGeneration); n.seen().Reconciled < latest {
			reason = n.lagReason(latest)
		} else {
			reason = p.stopPlacement(forRetry, r, "")
		}
		if reason != "" {
			p.reportWait(n.subjectOf(pl), "%s on %s cannot be applied again yet: %s", pl.Name, n.title(), reason)
			continue
		}
		pl = n.editPlacement(r.at)
		n.noteFailingNode(pl)
		p.reportDone(n.subjectOf(pl), "%s on %s is applied again: its node had reverted the change", pl.Name, n.title())
	}
}

// undoneAfter returns api.Rollout.Undone for the rollout that follows a module's current one.
func (p *plan) undoneAfter(k *moduleState) *api.UndoneVersion {
	last := k.rollout
	if last == nil {
		return nil
	}
	earlier := last.Undone
	if earlier != nil && last.State != api.RolloutRolledBack && last.To.Version != k.target.Version {
		earlier = earlier.Accepted() // an operator has chosen a version since
	}
	left := p.defs[key{k.name, last.To.Version}]
	if left == nil || left.Version <= k.target.Version {
		return earlier
	}
	u := blueprint.Undo(earlier, left, blueprint.Keys(k.desired))
	if u.Version == left.Version && last.State == api.RolloutRolledBack {
		u.Unaccepted, u.Reason = true, last.Reason
	}
	return &u
}

// redeclareRevoked gives a new declaration to the nodes whose keys change because a module's undone
// version changes from was to is. That restarts nothing, so it is not paced.
func (p *plan) redeclareRevoked(k *moduleState, was, is *api.UndoneVersion) {
	differs := map[int64]bool{} // by version
	for i := 0; was != is && i < len(k.all); i++ {
		n, pl := p.at(k.all[i])
		if _, known := differs[pl.Version]; !known {
			differs[pl.Version] = blueprint.RevokesDifferently(was, is, p.versionOf(pl))
		}
		if differs[pl.Version] && pl.InDeclaration() && !n.isGone() {
			n.bumpGeneration()
			p.reportDone(n.subjectOf(pl), "%s on %s is left without the SSH keys that version %d removed",
				pl.Name, n.title(), is.Version)
		}
	}
}
