package configcmd

import (
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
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
		planned, err := findPlannedNode(ctx, f, n.ID)
		if err != nil {
			return "", err
		}
		if len(x.Next) > 0 || hasOldValues(planned) {
			return cmdutil.WithBlocker(ctx, f, api.SubjectNode, n.ID, "the modules on "+n.Name()+" to get the values")
		}
		applied = ownDeclarationIsApplied(f, n, max(generation, planned.Generation))
		return applied(ctx)
	}
}

// findPlannedNode returns a node of the target blueprint, or the zero value.
func findPlannedNode(ctx context.Context, f api.Fleet, nodeID string) (api.BlueprintNode, error) {
	target, err := f.Blueprint(ctx, "target")
	if api.IsCode(err, api.CodeNotFound) {
		return api.BlueprintNode{}, nil // the fleet has no modules
	}
	if err != nil {
		return api.BlueprintNode{}, err
	}
	return cmdutil.OrZero(blueprint.FindNode(&target.Blueprint, nodeID)), nil
}

// hasOldValues reports whether a placement on n has yet to restart for a new value, which waits for the disruption budget.
func hasOldValues(n api.BlueprintNode) bool {
	for _, p := range n.Placements {
		if !p.Declared() {
			continue
		}
		for name, value := range p.Inputs {
			if strings.HasPrefix(name, module.ValuePrefix) && value != n.Variables[name] {
				return true
			}
		}
	}
	return false
}
