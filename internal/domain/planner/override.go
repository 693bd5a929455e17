package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file computes the impact of the changes that take effect without a plan, and so
// without the disruption budget.

// RestoreImpacts returns the impact of making b the target in place of in.Parent.
func RestoreImpacts(in Input, b *api.Blueprint) []api.Impact {
	restored := map[string]*api.BlueprintPlacement{}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			pl := &b.Nodes[i].Placements[at]
			restored[pl.ID] = pl
		}
	}
	all := overrideImpacts(in, func(_ string, pl *api.BlueprintPlacement, _ *module.Module) (interrupted, ended bool) {
		next := restored[pl.ID]
		if next == nil || !next.Declared() && !next.Held {
			return pl.Declared(), pl.Since > 0
		}
		return pl.Declared() && (!next.Declared() || next.Since != pl.Since), false
	})
	for _, d := range blueprint.DataGivenUp(in.Parent, b) {
		i := slices.IndexFunc(all, func(i api.Impact) bool { return i.Module == d.Module })
		if i < 0 {
			i, all = len(all), append(all, api.Impact{Module: d.Module})
		}
		all[i].AbandonsData, all[i].Data = true, append(all[i].Data, d)
	}
	return all
}

// RevocationImpacts returns the impact of revoking a node's grant at a provider.
func RevocationImpacts(in Input, nodeID, provider string) []api.Impact {
	return overrideImpacts(in, func(node string, pl *api.BlueprintPlacement, m *module.Module) (interrupted, ended bool) {
		return node == nodeID && pl.Declared() && usesGrant(m, provider), false
	})
}

// RebootImpacts returns the impact of rebooting the given nodes at once.
func RebootImpacts(in Input, nodeIDs []string) []api.Impact {
	rebooted := map[string]bool{}
	for _, id := range nodeIDs {
		rebooted[id] = true
	}
	return overrideImpacts(in, func(node string, pl *api.BlueprintPlacement, _ *module.Module) (interrupted, ended bool) {
		return rebooted[node] && pl.Declared(), false
	})
}

// ForcedRolloutImpacts returns the impact of forcing r, which then makes all its remaining
// changes at once.
func ForcedRolloutImpacts(in Input, r api.Rollout) []api.Impact {
	if r.Kind == api.RolloutReboot {
		var remaining []string
		for _, n := range r.Nodes {
			if n.Step == api.RebootPending || n.Step == api.RebootDraining {
				remaining = append(remaining, n.ID)
			}
		}
		return append(RebootImpacts(in, remaining), QuorumImpacts(in, remaining)...)
	}
	pending := map[string]bool{}
	for _, pl := range DescribeRollout(in, r).Placements {
		pending[pl.ID] = pl.Progress == api.ProgressPending
	}
	return overrideImpacts(in, func(_ string, pl *api.BlueprintPlacement, _ *module.Module) (interrupted, ended bool) {
		return pending[pl.ID], false
	})
}

// usesGrant reports whether a file of m refers to the grant at a provider.
func usesGrant(m *module.Module, provider string) bool {
	for _, r := range slices.Concat(m.ResourceLists()...) {
		if r.File != nil && r.File.UsesGrant(provider) {
			return true
		}
	}
	return false
}

// An overrideEffect reports what a change does to one placement of module m. A stopped
// placement can end without being interrupted.
type overrideEffect func(nodeID string, pl *api.BlueprintPlacement, m *module.Module) (interrupted, ended bool)

// overrideImpacts returns an impact for each module whose placements are affected, sorted
// by name.
func overrideImpacts(in Input, effect overrideEffect) (all []api.Impact) {
	p, health := loadPlan(&in, newInvalidDeclarations()), Health(in)
	for _, name := range sortedKeys(p.moduleStates) {
		k := p.moduleStates[name]
		i, o := api.Impact{Module: name}, api.Outage{Minimum: health.Modules[name].Minimum}
		for _, r := range k.all {
			n, pl := p.at(r)
			m := p.defs[key{pl.Module, pl.Version}]
			if m == nil || !pl.Declared() && !pl.Held {
				continue
			}
			i.Total++
			interrupted, ended := effect(n.now.ID, pl, m)
			if interrupted {
				o.Interrupted++
			} else if health.Placements[pl.ID].Health == api.Healthy {
				o.Available++
			}
			if ended {
				i.Ended, i.Nodes, i.AbandonsData = i.Ended+1, append(i.Nodes, n.title()), i.AbandonsData || m.HoldsData()
			}
		}
		if o.Interrupted > 0 {
			i.Outage = &o
		}
		if o.Interrupted+i.Ended > 0 {
			slices.Sort(i.Nodes)
			i.Nodes = slices.Compact(i.Nodes)
			all = append(all, i)
		}
	}
	return all
}
