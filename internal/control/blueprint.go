package control

import (
	"context"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

func (s session) Blueprints(ctx context.Context, f api.BlueprintFilter) (api.Page[api.BlueprintEntry], error) {
	return s.store.Blueprints(ctx, f)
}

func (s session) Blueprint(ctx context.Context, ref string) (api.BlueprintDetail, error) {
	d, err := s.store.LoadBlueprint(ctx, ref)
	if err == nil && !s.by.May(api.ActPlanChange) {
		all := slices.Clone(d.Blueprint.Modules) // the original is shared with other readers
		for i := range all {
			all[i] = all[i].Redacted()
		}
		d.Blueprint.Modules, d.Blueprint.Nodes = all, slices.Clone(d.Blueprint.Nodes)
		for i := range d.Blueprint.Nodes {
			n := &d.Blueprint.Nodes[i]
			n.Variables, n.Placements = hideValues(n.Variables), slices.Clone(n.Placements)
			for k := range n.Placements {
				n.Placements[k].Inputs = hideValues(n.Placements[k].Inputs)
			}
		}
	}
	return d, err
}

// hideValues returns a copy of a node's template variables without its own values, which
// modules may use in secrets.
func hideValues(variables map[string]string) map[string]string {
	variables = maps.Clone(variables)
	for name, v := range variables {
		if v != "" && strings.HasPrefix(name, module.ValuePrefix) {
			variables[name] = resource.Hidden
		}
	}
	return variables
}

func (s session) BlueprintDiff(ctx context.Context, from, to string) (api.BlueprintDiff, error) {
	newer, err := s.store.LoadBlueprint(ctx, to)
	if err != nil {
		return api.BlueprintDiff{}, err
	}
	older := api.BlueprintDetail{}
	if from == "" {
		from = newer.Parent
	}
	if from != "" {
		if older, err = s.store.LoadBlueprint(ctx, from); err != nil {
			return api.BlueprintDiff{}, err
		}
	}
	nodes, err := api.All(ctx, s.store.ListNodes, api.NodeFilter{})
	serials := map[string]string{}
	for _, n := range nodes {
		serials[n.ID] = n.Serial
	}
	d := blueprint.Diff(&older.Blueprint, &newer.Blueprint)
	d.Rollouts = blueprint.DiffRollouts(&older.Blueprint, &newer.Blueprint)
	return blueprint.NameBySerial(d, func(id string) string { return serials[id] }), err
}

func (s session) Target(ctx context.Context) (api.BlueprintTarget, error) {
	current, _, err := s.store.LoadTarget(ctx)
	return current, err
}

// SetTarget makes the content of an older blueprint the target again.
func (s session) SetTarget(ctx context.Context, n api.SetTargetRequest) (api.BlueprintEntry, error) {
	none := api.BlueprintEntry{}
	if strings.TrimSpace(n.Reason) == "" {
		return none, api.Invalid("reason", "a reason is required to restore an older blueprint; it is recorded in the blueprint history")
	}
	old, err := s.store.LoadBlueprint(ctx, n.Blueprint)
	if err != nil {
		return none, err
	}
	current, target, err := s.store.LoadTarget(ctx)
	if err != nil {
		return none, err
	}
	if old.ID == current.ID {
		return old.BlueprintEntry, nil
	}
	minGenerations, err := s.store.Generations(ctx)
	if err != nil {
		return none, err
	}
	id, err := s.store.NewBlueprintID(s.now())
	if err != nil {
		return none, err
	}
	b, report := blueprint.Restore(&old.Blueprint, target, id, s.now(), n.Reason, minGenerations)
	if len(report.Done) == 0 {
		p := api.Problemf(api.CodeConflict, "cannot restore blueprint %d: it does not differ from the target in any way that can be reverted; nodes that were added, removed or taken out of service since then are left unchanged, and so is what must not run twice if it has moved", old.Number)
		p.State = current.ID
		return none, p
	}
	if found := blueprint.Lint(&b); len(found) > 0 {
		p := api.Problemf(api.CodeConflict, "cannot restore blueprint %d: %s; select its module versions with \"muster module set-desired\" and resume planning", old.Number, found[0])
		p.State = current.ID
		return none, p
	}
	in, _, err := s.readInput(ctx, false)
	if err != nil {
		return none, err
	}
	return s.store.SetTargetManually(ctx, s.now(), s.by, &b, report, store.Override{Impacts: planner.RestoreImpacts(in, &b), Confirm: n.Confirm})
}

func (s session) SetPlanning(ctx context.Context, c api.PlanningChange) (api.BlueprintTarget, error) {
	return s.store.SetPlanning(ctx, s.now(), s.by, c.Planning, c.Reason)
}

func (s session) PruneBlueprints(ctx context.Context, p api.BlueprintPrune) (api.BlueprintsPruned, error) {
	n, err := s.store.PruneBlueprints(ctx, s.now(), s.by, p.Keep)
	return api.BlueprintsPruned{Deleted: n}, err
}
