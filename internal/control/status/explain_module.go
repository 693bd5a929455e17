package status

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/planner"
)

// explainModule explains all placements of a module with one plan, and also those that the planner could not create.
func (op Operations) explainModule(ctx context.Context, name string) (x api.Explanation, err error) {
	k := explain.ModuleInput{Name: name}
	if k.Placements, err = api.All(ctx, op.Placements, api.PlacementFilter{Module: name, WithStatus: true}); err != nil {
		return x, err
	}
	health, err := op.FleetHealth(ctx)
	if err != nil {
		return x, err
	}
	k.Status = health.Modules[name]
	in, _, err := op.planning.ReadInput(ctx, false)
	if err != nil {
		return x, err
	}
	if i := slices.IndexFunc(in.Modules, func(m module.Module) bool { return m.Name == name }); i >= 0 {
		k.DesiredVersion = in.Modules[i].Version
	}
	_, k.Preview = planner.Plan(in)
	k.Last = op.planning.LastRun()
	if k.Target, k.Blueprint, err = op.planning.LoadTarget(ctx); err != nil {
		return x, err
	}
	if k.LastChange, err = op.planning.LastChange(ctx, api.SubjectModule, name); err != nil {
		return x, err
	}
	return explain.Module(k), nil
}
