package status

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/planner"
)

// explainModule explains a module: the state of its placements, and why the planner cannot create those
// that are missing.
func (op Operations) explainModule(ctx context.Context, name string) (x api.Explanation, err error) {
	facts := explain.ModuleInput{Name: name}
	if facts.Placements, err = api.All(ctx, op.Placements, api.PlacementFilter{Module: name, WithStatus: true}); err != nil {
		return x, err
	}
	health, err := op.FleetHealth(ctx)
	if err != nil {
		return x, err
	}
	facts.Status = health.Modules[name]
	in, _, err := op.planning.ReadInput(ctx, false)
	if err != nil {
		return x, err
	}
	if i := slices.IndexFunc(in.Modules, func(m module.Module) bool { return m.Name == name }); i >= 0 {
		facts.DesiredVersion = in.Modules[i].Version
	}
	_, facts.Preview = planner.Plan(in)
	facts.Last = op.planning.LastRun()
	if facts.Target, facts.Blueprint, err = op.planning.LoadTarget(ctx); err != nil {
		return x, err
	}
	if facts.LastChange, err = op.planning.LastChange(ctx, api.SubjectModule, name); err != nil {
		return x, err
	}
	return explain.Module(facts), nil
}
