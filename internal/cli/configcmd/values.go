package configcmd

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/blueprint"
)

// valuesAreApplied is ownDeclarationIsApplied for a change of a node's values. The planner passes those to
// the node's modules in a later generation, so a report on the given one still shows the old values' result.
func valuesAreApplied(f api.Fleet, n api.Node, generation int64) cmdutil.Condition {
	var applied cmdutil.Condition
	return func(ctx context.Context) (string, error) {
		if applied != nil {
			return applied(ctx)
		}
		x, err := f.Explain(ctx, api.SubjectNode, n.ID)
		if err != nil {
			return "", err
		}
		if len(x.Next) > 0 {
			return cmdutil.WithBlocker(ctx, f, api.SubjectNode, n.ID, "the modules on "+n.Name()+" to get the values")
		}
		planned, err := findPlannedGeneration(ctx, f, n.ID)
		if err != nil {
			return "", err
		}
		applied = ownDeclarationIsApplied(f, n, max(generation, planned))
		return applied(ctx)
	}
}

// findPlannedGeneration returns the generation that the target blueprint has for a node, or 0.
func findPlannedGeneration(ctx context.Context, f api.Fleet, nodeID string) (int64, error) {
	if cmdutil.IsLimited(ctx) { // they may not read blueprints, so the newest published generation must do
		d, err := f.Declaration(ctx, nodeID)
		return d.Generation, err
	}
	target, err := f.Blueprint(ctx, "target")
	if api.IsCode(err, api.CodeNotFound) {
		return 0, nil // the fleet has no modules
	}
	if err != nil {
		return 0, err
	}
	return cmdutil.OrZero(blueprint.FindNode(&target.Blueprint, nodeID)).Generation, nil
}
