package planner

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// The neighbors of a placement are the placements of other modules on its node. A change to a placement
// restarts a neighbor whose container mounts one of its files, or whose service has one as a drop-in.
// A resource that both declare follows the inputs of the one that is applied first, whose rollout therefore
// restarts or reloads the other.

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
	shared             []string // the inputs of the resources that both declare; see api.InputChange.Name
}

func (p *plan) neighborEffectOf(key neighborKey) neighborEffect {
	e, known := p.neighborEffects[key]
	if !known {
		e.version = key.old != key.next && key.old.RestartsNeighbor(key.next, key.neighbor)
		e.variables, e.secrets = key.next.NeighborInputs(key.neighbor)
		variables, secrets := key.next.SharedInputs(key.neighbor)
		for _, name := range variables {
			// Each module has its own peers, and admits other placements.
			if input := blueprint.InputKey(name); input != module.Peers && input != module.Admitted {
				e.shared = append(e.shared, input)
			}
		}
		for _, name := range secrets {
			e.shared = append(e.shared, resource.SecretPrefix+name)
		}
		p.neighborEffects[key] = e
	}
	return e
}

// withRestartedNeighbors returns the given index of a placement on node n, followed by those of the
// neighbors that restart or reload when the placement gets the version, secrets and inputs of revised. All are
// verified afterward. If the change interrupts any of them, all need room in their modules' disruption budgets.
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

// neighborBatchWait returns why the node's placements at the given indexes must wait for room in their own modules'
// batches, or "". It paces the neighbors in an automatic rollout, to which the limit on disrupted nodes does not apply.
func (p *plan) neighborBatchWait(n *node, neighbors []int) string {
	for _, at := range neighbors {
		mod := p.moduleState(n.planned.Placements[at].Module)
		if mod.desired == nil || !n.needsBudget(at) {
			continue
		}
		room := mod.pace().Batch.Of(len(mod.placements))
		for _, r := range mod.placements {
			if other := &p.nodes[r.node]; other != n && other.isReachable() && p.isRestarting(mod, other, r.at) {
				room--
			}
			if room <= 0 {
				return "waiting for placements of " + mod.name + " to be verified"
			}
		}
	}
	return ""
}

// sharersOf returns the neighbors of pl, on node n, that also declare a resource in which pl uses the named input.
func (p *plan) sharersOf(n *node, pl *api.BlueprintPlacement, name string) (all []*api.BlueprintPlacement) {
	m := p.versionOf(pl)
	if m == nil {
		return nil
	}
	for i := range n.planned.Placements {
		other := &n.planned.Placements[i]
		_, hasInput := other.Input(name)
		neighbor := p.versionOf(other)
		isNeighbor := other.Module != pl.Module && other.InDeclaration() && neighbor != nil
		if !isNeighbor || !hasInput {
			continue
		}
		if slices.Contains(p.neighborEffectOf(neighborKey{m, m, neighbor}).shared, name) {
			all = append(all, other)
		}
	}
	return all
}

// sharedValue returns the value of the named input with which pl starts on node n. That is the value of a neighbor that
// shares a resource with pl, because only a rollout may change that resource. Otherwise it is the given value.
func (p *plan) sharedValue(n *node, pl *api.BlueprintPlacement, name, value string) string {
	label, isLabel := strings.CutPrefix(name, module.LabelPrefix)
	isRequired := isLabel && slices.Contains(p.inputsInUse(pl).requiredLabels, label)
	for _, other := range p.sharersOf(n, pl, name) {
		if shared, _ := other.Input(name); shared != "" || !isRequired {
			return shared
		}
	}
	return value
}

// sharerWait returns why pl, on node n, must not get the rollout's inputs before a neighbor has them, or "". The
// resource that both declare would not change, so pl would be verified with inputs that it has never tried.
// Versions do not wait, because swapResources may need both at once. Neither does a rollback or a revocation.
func (p *plan) sharerWait(mr *moduleRollout, n *node, pl *api.BlueprintPlacement) string {
	if mr.changesVersion() || mr.rollout.Revokes || p.input.Parent == nil {
		return ""
	}
	for _, c := range pl.Changes {
		if !mr.owns(c) || c.Undone {
			continue
		}
		for _, other := range p.sharersOf(n, pl, c.Name) {
			isPending := func(o api.InputChange) bool { return o.Name == c.Name && !isInEffect(other, o) }
			i := slices.IndexFunc(other.Changes, isPending)
			if i < 0 || !p.isAppliedBefore(other.Module, pl.Module) {
				continue
			}
			if first := other.Changes[i]; first.Undone {
				return "it shares a resource with " + other.Module + ", which has rolled the change back; " +
					"correct it, or try it again with muster rollout resume " + first.Rollout
			}
			return "it shares a resource with " + other.Module + ", which has to get the change first"
		}
	}
	return ""
}

// isAppliedBefore reports whether module a precedes module b in the declarations of the parent blueprint.
func (p *plan) isAppliedBefore(a, b string) bool {
	if p.appliedOrder == nil {
		for _, m := range blueprint.SortModules(p.input.Parent.Modules) {
			p.appliedOrder = append(p.appliedOrder, m.Name)
		}
	}
	return slices.Index(p.appliedOrder, a) < slices.Index(p.appliedOrder, b)
}

// restartedByChange returns the IDs of the placements on a node in which the agent would restart a
// workload because of the change, by the end of the simulation.
func (c *change) restartedByChange(nodeID string) map[string]bool {
	if c.restarted == nil {
		c.restarted = map[string]map[string]bool{}
		// A change of nodes is compared with where the other rollouts lead, because they reach those nodes too.
		reference := c.before.Parent
		if len(c.modules)+len(c.placements) == 0 && len(c.nodes) > 0 {
			reference = c.withoutChange().final
		}
		c.renderBefore, c.renderAfter = blueprint.NewRenderer(reference), blueprint.NewRenderer(c.final)
	}
	if ids, known := c.restarted[nodeID]; known {
		return ids
	}
	ids := map[string]bool{}
	c.restarted[nodeID] = ids
	oldNode, newNode := blueprint.FindNode(c.before.Parent, nodeID), c.renderAfter.Node(nodeID)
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
