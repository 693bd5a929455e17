package planner

import (
	"cmp"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// The neighbors of a placement are the placements of other modules on its node. A change to a placement
// restarts a neighbor whose container mounts one of its files, or whose service has one as a drop-in.

// workloadsBeside returns made-up workloads of every module version, except for those of the named module.
func (p *plan) workloadsBeside(name string) (all []resource.Resource) {
	byName := func(a, b versionKey) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.version, b.version))
	}
	for _, v := range slices.SortedFunc(maps.Keys(p.versions), byName) {
		if v.name == name {
			continue
		}
		if _, known := p.sampleWorkloads[v]; !known {
			p.sampleWorkloads[v] = p.versions[v].SampleWorkloads()
		}
		all = append(all, p.sampleWorkloads[v]...)
	}
	return all
}

// A neighborKey names an update from one version to another, which may be the same, beside a third.
type neighborKey struct{ old, next, neighbor *module.Module }

// A neighborEffect says what about an update restarts the neighbor.
type neighborEffect struct {
	version            bool // the change of the version itself
	variables, secrets []string
}

func (p *plan) neighborEffectOf(key neighborKey) neighborEffect {
	e, known := p.neighborEffects[key]
	if !known {
		e.version = key.old != key.next && key.old.RestartsNeighbor(key.next, key.neighbor)
		e.variables, e.secrets = key.next.NeighborInputs(key.neighbor)
		p.neighborEffects[key] = e
	}
	return e
}

// withRestartedNeighbors returns the given index of a placement on node n, followed by those of the
// neighbors that restart when the placement gets the version, secrets and inputs of revised. They all need
// room in their modules' disruption budgets, and are all verified afterward.
func (p *plan) withRestartedNeighbors(n *node, at int, revised *api.BlueprintPlacement) []int {
	pl, indexes := &n.planned.Placements[at], []int{at}
	old, next := p.versionOf(pl), p.versionOf(revised)
	hasNewSecret := func(name string) bool { return revised.Secrets[name] != pl.Secrets[name] }
	hasNewValue := func(name string) bool {
		key := blueprint.InputKey(name)
		return revised.Inputs[key] != pl.Inputs[key]
	}
	for i := range n.planned.Placements {
		other := &n.planned.Placements[i]
		if other.Module == pl.Module || !other.Declared() || old == nil {
			continue
		}
		neighbor := p.versionOf(other)
		if neighbor == nil {
			continue
		}
		e := p.neighborEffectOf(neighborKey{old, next, neighbor})
		if e.version || slices.ContainsFunc(e.secrets, hasNewSecret) || slices.ContainsFunc(e.variables, hasNewValue) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// restartedByChange returns the IDs of the placements on a node in which the agent would restart a
// workload because of the change, by the end of the simulation.
func (c *change) restartedByChange(nodeID string) map[string]bool {
	if c.restarted == nil {
		c.restarted = map[string]map[string]bool{}
		c.renderBefore, c.renderAfter = blueprint.NewRenderer(c.before.Parent), blueprint.NewRenderer(c.final)
	}
	if ids, known := c.restarted[nodeID]; known {
		return ids
	}
	ids := map[string]bool{}
	c.restarted[nodeID] = ids
	oldNode, newNode := c.renderBefore.Node(nodeID), c.renderAfter.Node(nodeID)
	if oldNode == nil || newNode == nil || oldNode.Generation == newNode.Generation {
		return ids
	}
	// A declaration that cannot be rendered is not delivered, and so restarts nothing.
	before, _ := c.renderBefore.Declaration(nodeID)
	after, _ := c.renderAfter.Declaration(nodeID)

	// Other rollouts also advance in the simulation, but are not part of this change.
	counts := map[resource.Ref]bool{}
	for _, part := range slices.Concat(before.Parts, after.Parts) {
		if c.nodes[nodeID] || c.modules[part.Module] || c.placements[part.ID] {
			for _, ref := range part.Resources {
				counts[ref] = true
			}
		}
	}
	restarted := resource.Restarts(&before, &after, func(ref resource.Ref) bool { return counts[ref] })
	for _, part := range after.Parts {
		// One workload that takes the place of another interrupts the placement as a restart does.
		was, is := before.WorkloadOf(part.ID), after.WorkloadOf(part.ID)
		isOnlyIn := func(a, b []resource.Ref) bool {
			return slices.ContainsFunc(a, func(ref resource.Ref) bool { return counts[ref] && !slices.Contains(b, ref) })
		}
		isReplaced := isOnlyIn(was, is) && isOnlyIn(is, was)
		ids[part.ID] = isReplaced || slices.ContainsFunc(is, func(ref resource.Ref) bool { return slices.Contains(restarted, ref) })
	}
	return ids
}

// editsOnly reports whether the change can restart a placement only by changing its node's resources.
func (c *change) editsOnly() bool { return c.Event == "" && c.Request == "" && c.final != nil }
