package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file computes the impact of the changes that take effect at once. The planner does not
// schedule them, so the disruption budget does not limit them.

// RestoreImpacts returns the impact of restoring blueprint b, so that it replaces in.Parent as the
// blueprint that the fleet follows.
func RestoreImpacts(in Input, b *api.Blueprint) []api.Impact {
	restored := map[string]*api.BlueprintPlacement{}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			pl := &b.Nodes[i].Placements[at]
			restored[pl.ID] = pl
		}
	}
	all := sumEffects(in, func(_ *node, pl *api.BlueprintPlacement, m *module.Module) effect {
		switch next := restored[pl.ID]; {
		case next == nil || next.HasEnded():
			if pl.Since > 0 { // the placement has been in its node's declaration
				return effect{fate: fateEnds, atOnce: true, abandons: m.HoldsData()}
			}
		case !next.Declared():
			return effect{fate: fateStops, atOnce: true}
		case next.Since != pl.Since: // the two blueprints declare the placement in different forms
			return effect{fate: fateRestarts, atOnce: true}
		}
		return effect{}
	})
	return WithAbandoned(all, blueprint.DataGivenUp(in.Parent, b))
}

// RevocationImpacts returns the impact of revoking the accounts (grants) that the given nodes have
// at the named external service, or at all such services if the argument provider is empty.
func RevocationImpacts(in Input, nodeIDs []string, provider string) []api.Impact {
	nodes := setOf(nodeIDs)
	return sumEffects(in, func(n *node, _ *api.BlueprintPlacement, m *module.Module) effect {
		return stopsAtOnce(nodes[n.planned.ID] && usesGrant(m, provider))
	})
}

// RebootImpacts returns the impact of rebooting the given nodes at once.
func RebootImpacts(in Input, nodeIDs []string) []api.Impact {
	nodes := setOf(nodeIDs)
	return sumEffects(in, func(n *node, _ *api.BlueprintPlacement, _ *module.Module) effect {
		return stopsAtOnce(nodes[n.planned.ID])
	})
}

// stopsAtOnce returns the effect of a stop outside the disruption budget, or no effect if its
// argument is false.
func stopsAtOnce(affected bool) effect {
	if !affected {
		return effect{}
	}
	return effect{fate: fateStops, atOnce: true}
}

// LossImpacts returns the impact on each module of treating the given nodes and disks as lost. The loss
// of a placement is avoidable if its node and disk in fact still work, because the operator could save
// its data first. If such a placement has the last copy of the data, the impact says that the data is
// abandoned, which the operator must confirm by naming the module.
func LossImpacts(in Input, nodeIDs, diskIDs []string) []api.Impact {
	nodes, disks := setOf(nodeIDs), setOf(diskIDs)
	impacts := sumEffects(in, func(n *node, pl *api.BlueprintPlacement, _ *module.Module) effect {
		switch {
		case nodes[n.planned.ID] || disks[pl.Disk]:
			return effect{fate: fateEnds, avoidable: n.isApprovedAndConnected() && (pl.Disk == "" || n.diskWorks(pl.Disk))}
		case disks[pl.Transient]: // this disk has only data that the placement can afford to lose
			return effect{fate: fateRestarts}
		}
		return effect{}
	})
	// Add the lost data of the resources that are declared directly on the nodes, and not by a module.
	return WithAbandoned(append(impacts, ownLossImpacts(&in, nodes, disks)...), reportedLoss(&in, nodes, disks))
}

// diskWorks reports whether a disk is attached and not failing.
func (n *node) diskWorks(id string) bool {
	d := n.disk(id)
	return d != nil && !d.Failing && n.diskAttached(id)
}

// ForcedRolloutImpacts returns the impact of forcing rollout r, which then makes all its remaining
// changes at once.
func ForcedRolloutImpacts(in Input, r api.Rollout) []api.Impact {
	if r.Kind == api.RolloutReboot {
		var remaining []string
		for _, n := range r.Nodes {
			if n.Step.AwaitsTurn() || n.Step == api.RebootDraining {
				remaining = append(remaining, n.ID)
			}
		}
		return append(RebootImpacts(in, remaining), QuorumImpacts(in, remaining)...)
	}
	pending := map[string]bool{}
	for _, pl := range DescribeRollout(in, r).Placements {
		pending[pl.ID] = pl.Progress == api.ProgressPending
	}
	result := findOutcome(in).modules[r.Module]
	return sumEffects(in, func(n *node, pl *api.BlueprintPlacement, _ *module.Module) effect {
		getsVersion := result != nil && r.Kind == api.RolloutModule && pl.Module == r.Module
		switch {
		case result != nil && result.endedOn[pl.ID] != "":
			return effect{fate: fateEnds, atOnce: true}
		case getsVersion && isUnselectedReplica(n, pl, result.desired):
			return effect{fate: fateMoves, atOnce: true} // it leaves before its replacement is up; see leavesFirst
		case pending[pl.ID]:
			return effect{fate: fateRestarts, atOnce: true}
		}
		return effect{}
	})
}

// isUnselectedReplica reports whether pl is a replica on a node that lacks the labels of version m, which may be nil.
func isUnselectedReplica(n *node, pl *api.BlueprintPlacement, m *module.Module) bool {
	isReplica := m != nil && m.Place.Replicas > 0 && pl.Guest == ""
	return isReplica && n.input != nil && !n.isSelected(pl, m)
}

// usesGrant reports whether a file of m refers to the node's account (grant) at the named external
// service, or at any such service if the argument provider is empty.
func usesGrant(m *module.Module, provider string) bool {
	for _, r := range slices.Concat(m.ResourceLists()...) {
		if r.File != nil && r.File.UsesGrant(provider) {
			return true
		}
	}
	return false
}
