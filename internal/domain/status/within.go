package status

import (
	"slices"

	"muster.internal/api"
)

// Within returns the snapshot of the servers whose nodes have the given IDs. Of the fleet as a whole, it
// keeps only the rollouts that reboot those nodes, and the news that nothing is planned or delivered.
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

func (f *fleetFacts) within(nodes map[string]bool) *fleetFacts {
	own := map[api.ObjectRef]bool{}
	for id := range nodes {
		own[api.ObjectRef{Kind: api.RefNode, ID: id}] = true
		for i := range f.placements[id] {
			own[api.ObjectRef{Kind: api.RefPlacement, ID: f.placements[id][i].ID}] = true
		}
	}
	for i := 0; f.Target != nil && i < len(f.Target.Rollouts); i++ {
		r := &f.Target.Rollouts[i]
		own[api.ObjectRef{Kind: api.RefRollout, ID: r.ID}] = r.OnlyOn(nodes)
	}
	part := *f
	part.Booters, part.Installs, part.loops, part.Health.Modules = nil, nil, nil, map[string]api.ModuleStatus{}
	part.ImageUpdates = nil
	part.Rollouts = slices.DeleteFunc(slices.Clone(f.Rollouts), func(r api.Rollout) bool {
		return !own[api.ObjectRef{Kind: api.RefRollout, ID: r.ID}]
	})
	part.items = slices.DeleteFunc(slices.Clone(f.items), func(i api.AttentionItem) bool {
		affectsAll := i.Kind == api.AttentionRecovery || i.Kind == api.AttentionPlanningStopped || i.Kind == api.AttentionStorageFull
		return !own[i.Object] && !affectsAll
	})
	return &part
}
