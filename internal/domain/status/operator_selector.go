package status

import (
	"slices"

	"muster.internal/api"
)

// Within returns the part of the snapshot that an operator who is limited to the given node IDs may see. Of the
// facts about the fleet as a whole, it keeps only the rollouts that involve no other nodes, and the attention
// items that say why nothing is being planned or delivered.
func (s *Snapshot) Within(nodes map[string]bool) *Snapshot {
	part := &Snapshot{facts: s.facts.within(nodes), sorted: map[api.MachineSort][]*entry{}, totals: newTotals()}
	for by, order := range s.sorted {
		for _, e := range order {
			if nodes[e.NodeID] {
				part.sorted[by] = append(part.sorted[by], e)
			}
		}
	}
	for _, e := range part.entries() {
		part.totals.add(part.facts, e, 1)
	}
	part.summary = part.summarize(api.MaxStatusItems)
	return part
}

// within returns a copy of f without the facts and items that do not concern the given nodes.
func (f *fleetFacts) within(nodes map[string]bool) *fleetFacts {
	own := map[api.ObjectRef]bool{} // the nodes, their placements, and the rollouts that involve only them
	for id := range nodes {
		own[api.ObjectRef{Kind: api.RefNode, ID: id}] = true
		for i := range f.placements[id] {
			own[api.ObjectRef{Kind: api.RefPlacement, ID: f.placements[id][i].ID}] = true
		}
	}
	if f.Target != nil {
		for i := range f.Target.Rollouts {
			r := &f.Target.Rollouts[i]
			own[api.ObjectRef{Kind: api.RefRollout, ID: r.ID}] = r.OnlyOn(nodes)
		}
	}
	part := *f
	part.Booters, part.loops = nil, nil
	part.Installs, part.ImageUpdates = nil, nil
	part.Health.Modules = map[string]api.ModuleStatus{}
	part.Rollouts = slices.DeleteFunc(slices.Clone(f.Rollouts), func(r api.Rollout) bool {
		return !own[api.ObjectRef{Kind: api.RefRollout, ID: r.ID}]
	})
	part.items = slices.DeleteFunc(slices.Clone(f.items), func(i api.AttentionItem) bool {
		affectsAll := i.Kind == api.AttentionRecovery || i.Kind == api.AttentionPlanningStopped || i.Kind == api.AttentionStorageFull
		return !own[i.Object] && !affectsAll
	})
	return &part
}
