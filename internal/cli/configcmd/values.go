package configcmd

import (
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/blueprint"
)

// valuesAreApplied returns a Condition that is met once a change of the values that node n passes to
// its modules has taken effect. The argument generation is the version of the node's declaration
// that made the change. The modules get the new values only in a later generation, which the planner
// creates. The condition therefore waits for the planner first, and then for the agent to apply the
// planner's generation.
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
		// Next lists the steps that the planner has yet to take for the node.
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

// hasOldValues reports whether a placement on n still uses a value that differs from the node's current
// value of the same name. Such a placement must restart to get the new value, and the restart waits
// for the disruption budget.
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
