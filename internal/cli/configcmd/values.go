package configcmd

import (
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/blueprint"
)

// valuesAreApplied is like ownDeclarationIsApplied, for a change of a node's values. The planner passes
// new values to the node's modules in a later generation than the given one. The condition therefore
// waits for the planner first, and then for the agent to apply the planned generation.
func valuesAreApplied(f api.Fleet, n api.Node, generation int64) cmdutil.Condition {
	var applied cmdutil.Condition // nil until the planner has passed the values on
	return func(ctx context.Context) (string, error) {
		if applied != nil {
			return applied(ctx)
		}
		explanation, err := f.Explain(ctx, api.SubjectNode, n.ID)
		if err != nil {
			return "", err
		}
		planned, err := findPlannedNode(ctx, f, n.ID)
		if err != nil {
			return "", err
		}
		if len(explanation.Next) > 0 || hasOldValues(planned) {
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

// hasOldValues reports whether a placement on n still uses an old value. The placement must restart to
// get the new value, and that restart waits for the disruption budget.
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
