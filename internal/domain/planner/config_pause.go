package planner

import (
	"slices"
	"strings"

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

// revokeOnPausedNodes takes from the placements on paused nodes the accounts, SSH keys and groups that they
// would have lost by now without the pause.
func (p *plan) revokeOnPausedNodes() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if !n.isConfigPaused() || n.mustKeepPlacements() {
			continue
		}
		for at := range n.planned.Placements {
			added := p.missingRevocations(n, &n.planned.Placements[at])
			if len(added) == 0 {
				continue
			}
			pl := n.editPlacement(at)
			pl.Revocations = slices.Concat(pl.Revocations, added)
			n.bumpGeneration()
			p.reportDone(n.subjectOf(pl), revokedWhilePaused, pl.Name, n.title())
		}
	}
}

// missingRevocations returns the revocations that placement pl, on the paused node n, needs and does not have yet.
func (p *plan) missingRevocations(n *node, pl *api.BlueprintPlacement) (added []resource.Revocation) {
	if !pl.InDeclaration() {
		return nil
	}
	granted := blueprint.LoginAccess(p.versionOf(pl), func(name string) string {
		if value, isPinned := pl.Inputs[name]; isPinned {
			return value
		}
		return n.planned.Variables[name]
	})
	if len(granted) == 0 {
		return nil
	}
	kept := blueprint.LoginAccess(p.versionWithoutPause(n, pl), func(name string) string {
		if label, isLabel := strings.CutPrefix(name, module.LabelPrefix); isLabel {
			return n.input.Labels[label]
		}
		return n.input.Values[strings.TrimPrefix(name, module.ValuePrefix)]
	})
	for _, access := range granted {
		revocation := resource.Revocation{Access: access, Version: pl.Version, Placement: pl.ID}
		if !slices.Contains(kept, access) && !slices.Contains(pl.Revocations, revocation) {
			added = append(added, revocation)
		}
	}
	return added
}

// versionWithoutPause returns the module version that placement pl would be given if its node n were not
// paused, or nil if it would be removed.
func (p *plan) versionWithoutPause(n *node, pl *api.BlueprintPlacement) *module.Module {
	mod := p.moduleState(pl.Module)
	switch {
	case mod.desired == nil:
		return nil
	case mod.isOnHold():
		return p.versionOf(pl)
	case mod.desired.Place.Replicas == 0 && !selectsNode(mod.desired, n.input):
		return nil
	}
	// The desired version waits for its canary as it does elsewhere, unless no other placement can be that.
	if c := p.measureProgress(mod); mod.canaryPassed() || c.outdated+c.updated == 0 {
		return mod.desired
	}
	return p.versionOf(pl)
}
