package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// A node whose configuration is paused gets no new placements, updates or restarts, and rollouts go on
// without it. Its placements keep their revisions in the blueprint, so they catch up within the disruption
// budget afterward. Drains and moves proceed, and access is revoked without an update.

const configPausedReason = "its node's configuration is paused"

// isConfigPaused reports whether an operator has paused the node's configuration.
func (n *node) isConfigPaused() bool { return n.input != nil && n.input.Paused }

// revokeAhead takes from placements the accounts, SSH keys and groups that they would have lost by now, if
// their node were not paused and their module's rollouts were neither stuck nor undone.
func (p *plan) revokeAhead() {
	anyHeld := slices.ContainsFunc(p.order, (*moduleState).mayRevokeAhead)
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.mustKeepPlacements() {
			continue
		}
		for at := range n.planned.Placements {
			pl := &n.planned.Placements[at]
			isAhead := pl.Keys != nil || pl.Unselected
			mayChange := anyHeld || n.isConfigPaused() || isAhead
			if mayChange && pl.InDeclaration() && p.versionOf(pl) != nil {
				p.revokeAheadFrom(n, at)
			}
		}
	}
}

// revokeAheadFrom is revokeAhead for the node's placement at the given index.
func (p *plan) revokeAheadFrom(n *node, at int) {
	pl := &n.planned.Placements[at]
	if !p.moduleState(pl.Module).selects(n) && (pl.Unselected || p.unheldVersion(n, pl) == nil) {
		grantsAccess := len(blueprint.LoginAccess(p.versionOf(pl), func(name string) string { return pl.Inputs[name] })) > 0
		if n.isConfigPaused() && grantsAccess && !pl.Unselected {
			p.reportDone(n.subjectOf(pl), revokedAhead, pl.Name, n.title())
			n.editPlacement(at).Unselected = true
			n.bumpGeneration()
		}
		return
	}
	if pl.Unselected {
		p.reportDone(n.subjectOf(pl), accessReturned, pl.Name, n.title())
		pl = n.editPlacement(at)
		pl.Unselected, pl.Reselected = false, n.bumpGeneration()
	}
	added, keys := p.missingRevocations(n, pl), p.replacedKeys(n, pl)
	if len(added) == 0 && keys == pl.Keys {
		return
	}
	if len(added) > 0 || keys != nil {
		p.reportDone(n.subjectOf(pl), revokedAhead, pl.Name, n.title())
	} else {
		p.reportIfUnexplained(n.subjectOf(pl), inputsRecorded, pl.Name, n.title())
	}
	pl = n.editPlacement(at)
	pl.Revocations, pl.Keys = slices.Concat(pl.Revocations, added), keys
	n.bumpGeneration()
}

// mayRevokeAhead reports whether the module's rollouts can leave a revoked access on a node that is not paused.
func (mod *moduleState) mayRevokeAhead() bool {
	return mod.isStuck() || mod.undone() != nil || slices.ContainsFunc(mod.inputRollouts, (*moduleRollout).isOverdueRevocation)
}

// undone returns the newest version of the module that was replaced by an older one, or nil.
func (mod *moduleState) undone() *api.UndoneVersion {
	if mod.rollout == nil {
		return nil
	}
	return mod.rollout.Undone
}

// selects reports whether the module is desired, and may stay on node n.
func (mod *moduleState) selects(n *node) bool {
	return mod.desired != nil && (mod.desired.Place.Replicas > 0 || selectsNode(mod.desired, n.input))
}

// isOverdueRevocation reports whether the rollout changes a label or value that takes access away, and has stalled, or
// has completed and so can no longer stall.
func (mr *moduleRollout) isOverdueRevocation() bool {
	r := mr.rollout
	return r.Revokes && (r.State == api.RolloutStalled || r.State == api.RolloutCompleted)
}

// cannotUpdate reports whether a pause of node n or a stuck rollout keeps placement pl from getting the module's version.
func (mod *moduleState) cannotUpdate(n *node, pl *api.BlueprintPlacement) bool {
	return n.isConfigPaused() || mod.isStuck() && pl.Version != mod.target
}

// replacedKeys returns the new value of Keys for placement pl on node n.
func (p *plan) replacedKeys(n *node, pl *api.BlueprintPlacement) *api.ReplacedKeys {
	mod := p.moduleState(pl.Module)
	current := p.versionOf(pl)
	change := blueprint.KeyChange{Current: current, Wanted: current, Undone: mod.undone(), Variable: n.variable}
	isRolledBack := change.Undone != nil && change.Undone.Version > pl.Version
	isOverdue := func(c api.InputChange) bool {
		mr := mod.findRollout(c.Rollout)
		return mr != nil && mr.isOverdueRevocation()
	}
	switch {
	case pl.Keys != nil && pl.Keys.Version == mod.target: // its keys have that version already
		change.Wanted = mod.desired
	case mod.cannotUpdate(n, pl):
		change.Wanted = p.unheldVersion(n, pl)
	case pl.Keys == nil && !isRolledBack && !slices.ContainsFunc(pl.Changes, isOverdue):
		return nil
	}
	change.Due = map[string]string{}
	for _, c := range pl.Changes {
		if n.isConfigPaused() || !mod.awaitsTurn(c) {
			change.Due[c.Name] = c.To
		}
	}
	return change.Apply(pl)
}

// forgetUndoneKeys drops the keys that pl has from an undone version, because pl gets a newer version than the one for
// which they were chosen. revokeAhead chooses them again in the same pass. pl must come from editPlacement.
func (p *plan) forgetUndoneKeys(pl *api.BlueprintPlacement) {
	undone := p.moduleState(pl.Module).undone()
	if undone != nil && pl.Keys != nil && pl.Keys.Version == undone.Version {
		pl.Keys = &api.ReplacedKeys{Inputs: pl.Keys.Inputs}
	}
}

// awaitsTurn reports whether change c is left to its rollout, because that is moving or an operator has paused it.
func (mod *moduleState) awaitsTurn(c api.InputChange) bool {
	mr := mod.findRollout(c.Rollout)
	if mr == nil || c.Undone {
		return false
	}
	return mr.rollout.State == api.RolloutProgressing || mr.rollout.State == api.RolloutPaused
}

// isStuck reports whether the rollout of the module's version has halted or stalled.
func (mod *moduleState) isStuck() bool {
	r := mod.rollout
	return r != nil && (r.State == api.RolloutHalted || r.State == api.RolloutStalled)
}

// missingRevocations returns the revocations of accounts and groups that placement pl on node n needs, and does not have yet.
func (p *plan) missingRevocations(n *node, pl *api.BlueprintPlacement) (added []resource.Revocation) {
	if !p.moduleState(pl.Module).cannotUpdate(n, pl) {
		return nil
	}
	granted := blueprint.LoginAccess(p.versionOf(pl), func(name string) string { return pl.Inputs[name] })
	if len(granted) == 0 {
		return nil
	}
	kept := blueprint.LoginAccess(p.unheldVersion(n, pl), func(name string) string {
		// A value that takes access away has a rollout of its own. Only a restart on a paused node holds that up.
		value, isPinned := pl.Inputs[name]
		awaitsResume := n.isConfigPaused() && slices.Contains(p.inputsInUse(pl).interrupting, name)
		if isPinned && !awaitsResume {
			return value
		}
		return n.variable(name)
	})
	for _, access := range granted {
		revocation := resource.Revocation{Access: access, Version: pl.Version, Placement: pl.ID}
		if access.Key == "" && !slices.Contains(kept, access) && !slices.Contains(pl.Revocations, revocation) {
			added = append(added, revocation)
		}
	}
	return added
}

// withholdRevoked takes from placement r the groups that a new label or value revokes, once the
// rollout of that change has stalled, or has completed without r and so can no longer stall. They stay withheld
// until the placement has the value, or it changes again.
func (p *plan) withholdRevoked(mod *moduleState, r placementRef) {
	n, pl := p.resolve(r)
	if len(pl.Changes)+len(pl.Revocations) == 0 {
		return
	}
	revised, isOverdue := *pl, false
	for _, c := range pl.Changes {
		if mr := mod.findRollout(c.Rollout); mr != nil && mr.rollout.Revokes {
			revised.SetInput(c.Name, c.To)
			isOverdue = isOverdue || mr.isOverdueRevocation()
		}
	}
	if !isOverdue && len(pl.Revocations) == 0 {
		return
	}
	all := slices.DeleteFunc(slices.Clone(pl.Revocations), blueprint.FollowsInputs)
	for _, access := range p.lostAccess(pl, &revised) {
		revocation := resource.Revocation{Access: access}
		// Other resources may need an account, and replacedKeys deals with the keys.
		if access.Group != "" && (isOverdue || slices.Contains(pl.Revocations, revocation)) {
			all = append(all, revocation)
		}
	}
	if isSubset(all, pl.Revocations) && isSubset(pl.Revocations, all) {
		return
	}
	if len(all) > len(pl.Revocations) || len(p.report.Done) == 0 {
		p.reportDone(n.subjectOf(pl), revokedAhead, pl.Name, n.title())
	}
	n.editPlacement(r.at).Revocations = all
	n.bumpGeneration()
}

// lostAccess returns the access that placement pl grants, and would not grant with the inputs of revised.
func (p *plan) lostAccess(pl, revised *api.BlueprintPlacement) []resource.Access {
	m := p.versionOf(pl)
	granted := blueprint.LoginAccess(m, func(name string) string { return pl.Inputs[name] })
	kept := blueprint.LoginAccess(m, func(name string) string { return revised.Inputs[name] })
	return slices.DeleteFunc(granted, func(access resource.Access) bool { return slices.Contains(kept, access) })
}

// unheldVersion returns the module version whose access placement pl on node n should have by now, or nil
// if pl would have been removed.
func (p *plan) unheldVersion(n *node, pl *api.BlueprintPlacement) *module.Module {
	mod := p.moduleState(pl.Module)
	switch {
	case mod.desired == nil:
		return nil
	case mod.isStuck():
		return mod.desired
	case mod.isOnHold():
		return p.versionOf(pl)
	case !mod.selects(n):
		return nil
	}
	// The desired version waits for its canary as it does elsewhere, unless no other placement can be that.
	if c := p.measureProgress(&mod.moduleRollout); mod.canaryPassed() || c.lacksCanary() {
		return mod.desired
	}
	return p.versionOf(pl)
}
