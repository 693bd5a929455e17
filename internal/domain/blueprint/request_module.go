package blueprint

import (
	"slices"

	"muster.internal/api"
)

// A ModuleRestart is a blueprint that records the request to restart a module's placements, or its
// cancellation.
type ModuleRestart struct {
	Blueprint *api.Blueprint // a modified copy of the parent blueprint; it still has the parent's ID
	Changed   []Request      // one for each placement whose request was recorded or canceled
	Result    api.ModuleRestart
}

// RecordModuleRestart returns a copy of parent that records a request to restart each placement of
// the named module that can be restarted. If cancel is true, it instead withdraws the requests that
// are still waiting. parent may be nil. The error is an *api.Problem.
func RecordModuleRestart(parent *api.Blueprint, name string, cancel bool) (ModuleRestart, error) {
	if parent == nil {
		parent = new(api.Blueprint)
	}
	m := ModuleRestart{Blueprint: new(*parent), Result: api.ModuleRestart{Module: name}}
	renderer := NewRenderer(parent)
	for _, r := range writablePlacementsOf(m.Blueprint, name) {
		p := r.Placement
		switch {
		case cancel && !p.RestartRequested:
			continue
		case cancel:
			p.RestartRequested = false
			m.Changed = append(m.Changed, r)
		case !p.RestartRequested:
			if refusal := r.restartRefusal(renderer); refusal != "" {
				m.Result.Skipped = append(m.Result.Skipped, api.SkippedPlacement{Name: p.Name, Reason: refusal})
				continue
			}
			p.RestartRequested = true
			m.Changed = append(m.Changed, r)
		}
		target := api.RestartTarget{ID: p.ID, Name: p.Name, Guest: p.Guest, RestartedIn: p.RestartedIn}
		m.Result.Placements = append(m.Result.Placements, target)
	}
	switch {
	case len(m.Result.Placements) > 0:
		return m, nil
	case cancel:
		return m, api.Problemf(api.CodeConflict,
			"cannot cancel the restart of module %.64s: none is waiting; see muster module explain %.64s", name, name)
	case len(m.Result.Skipped) > 0:
		first := m.Result.Skipped[0]
		return m, api.Problemf(api.CodeConflict,
			"cannot restart any placement of module %s, such as %s: %s", name, first.Name, first.Reason)
	}
	return m, api.Problemf(api.CodeNotFound,
		"cannot restart module %.64s: it has no placement; see muster module explain %.64s", name, name)
}

// writablePlacementsOf returns the active placements of the named module in b. It first copies the
// lists that hold them, so that they can be modified without changing b's parent.
func writablePlacementsOf(b *api.Blueprint, name string) (all []Request) {
	b.Nodes = slices.Clone(b.Nodes)
	isActive := func(p api.BlueprintPlacement) bool { return p.Module == name && !p.HasEnded() && !p.IsIncoming() }
	for i := range b.Nodes {
		n := &b.Nodes[i]
		if !slices.ContainsFunc(n.Placements, isActive) {
			continue
		}
		n.Placements = slices.Clone(n.Placements)
		for at := range n.Placements {
			if isActive(n.Placements[at]) {
				all = append(all, Request{Blueprint: b, Node: n.ID, Placement: &n.Placements[at]})
			}
		}
	}
	return all
}
