package rolloutcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
)

// maxFilterNodes is how many IDs fit into api.RolloutFilter.Nodes.
const maxFilterNodes = 100

// WaitForInputs returns the condition that the placements on the given nodes have the current values of the
// named inputs, and are verified with them; see api.RolloutFilter.Inputs. Without nodes, all placements count.
// The condition fails as WaitForModules does, and also if such a value was rolled back earlier, or if a placement
// keeps the value of a deleted label. It waits for the placements that have to start or leave because of a label.
func WaitForInputs(a *cmdutil.App, f api.Fleet, inputs []string, nodeIDs ...string) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		all, err := findInputRollouts(ctx, f, inputs, nodeIDs)
		if err != nil {
			return "", err
		}
		firstPending := ""
		for _, r := range all {
			pending, err := checkInputRollout(ctx, a, f, r)
			if err != nil {
				return "", err
			}
			firstPending = cmp.Or(firstPending, pending)
		}
		awaitsPlanner := slices.ContainsFunc(all, func(r api.Rollout) bool { return r.ID == "" })
		if awaitsPlanner {
			return checkPlanning(ctx, f, firstPending)
		}
		return firstPending, nil
	}
}

// findInputRollouts returns the rollouts that take the named inputs to the given nodes, or to any if none is given.
func findInputRollouts(ctx context.Context, f api.Fleet, inputs, nodeIDs []string) (all []api.Rollout, err error) {
	groups := slices.Collect(slices.Chunk(nodeIDs, maxFilterNodes))
	if len(groups) == 0 {
		groups = [][]string{nil}
	}
	for _, group := range groups {
		page, err := f.Rollouts(ctx, api.RolloutFilter{Inputs: strings.Join(inputs, ","), Nodes: strings.Join(group, ",")})
		if err != nil {
			return nil, err
		}
		all = append(all, page.Items...)
	}
	return all, nil
}

// checkInputRollout returns what rollout r is waiting for, or "" if it has put its inputs into effect.
func checkInputRollout(ctx context.Context, a *cmdutil.App, f api.Fleet, r api.Rollout) (pending string, err error) {
	switch {
	case r.ID == "" && r.Reason != "" && slices.ContainsFunc(r.Inputs, module.IsNodeVariable):
		return checkUnappliedLabel(r)
	case r.ID == "":
		return "the " + r.Title() + " to start", nil
	case r.WithholdsInputs():
		undone, err := f.Rollout(ctx, r.RollbackOf)
		if err == nil { // it may be so old that it was deleted
			printRollbackEvidence(ctx, a, f, undone.Rollout)
		}
		err = fmt.Errorf("the change of %s was rolled back for module %s: %s", api.DescribeInputs(r.Inputs), r.Module, r.RollbackReason)
		return "", cmdutil.WithHint(err, "correct it, or try it again with muster rollout resume "+r.ID)
	}
	d, err := f.Rollout(ctx, r.ID)
	isGone := api.IsCode(err, api.CodeNotFound)
	switch {
	case isGone && r.Automatic && r.State.Ended(): // the history does not keep it
		return "", nil
	case isGone && r.Automatic, err == nil && d.State != r.State:
		// It has changed since the caller read it. Another rollout may have the inputs now, which the next poll finds.
		return "the " + r.Title(), nil
	case err != nil:
		return "", err
	}
	printEvidence(ctx, a, f, d)
	return checkRollout(a, d)
}

// checkUnappliedLabel is checkInputRollout for an r that stands for a placement which no rollout takes a label to.
func checkUnappliedLabel(r api.Rollout) (pending string, err error) {
	pending, err = "the labels to take effect: "+r.Reason, errors.New(r.Reason)
	if r.FailedPlacement != "" {
		return "", cmdutil.WithHint(err, "muster module explain "+r.FailedPlacement)
	}
	switch r.State {
	case api.RolloutHalted:
		return "", cmdutil.WithHint(err, "set the label again, or give it a default in the templates of module "+r.Module)
	case api.RolloutStalled:
		return "", cmdutil.MayPass(pending, cmdutil.WithHint(err, "muster rollout plan"))
	}
	return pending, nil
}

// checkPlanning returns pending, or an error if an operator has stopped the planner.
func checkPlanning(ctx context.Context, f api.Fleet, pending string) (string, error) {
	plan, err := f.Plan(ctx)
	if err != nil {
		return "", err
	}
	if plan.Stopped != "" {
		return "", planningStoppedError(plan.Stopped)
	}
	return pending, nil
}

// findVersionRollout returns the latest rollout of the named module's version.
func findVersionRollout(ctx context.Context, f api.Fleet, name string) (api.RolloutDetail, error) {
	d, err := f.Rollout(ctx, name)
	if err != nil {
		return d, err
	}
	if d.Kind == api.RolloutModule {
		return d, nil
	}
	all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{Module: name})
	if err != nil {
		return d, err
	}
	if i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.Kind == api.RolloutModule }); i >= 0 {
		return f.Rollout(ctx, all[i].ID)
	}
	return d, nil
}

// waitForInputRollback returns the condition that the placements have returned from the undone rollout of inputs.
func waitForInputRollback(a *cmdutil.App, f api.Fleet, undone api.Rollout) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		// The rollback takes over the placements of the undone rollout when it starts, so read that one first.
		d, err := f.Rollout(ctx, undone.ID)
		if err != nil && !api.IsCode(err, api.CodeNotFound) { // the history may not keep the rollout of a list
			return "", err
		}
		all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{Module: undone.Module})
		if err != nil {
			return "", err
		}
		if i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.RollbackOf == undone.ID }); i >= 0 {
			return WaitForRollout(a, f, &all[i])(ctx)
		}
		if len(d.Placements) == 0 {
			replaced := fmt.Errorf("the rollback of %s was superseded by a later change", api.DescribeInputs(undone.Inputs))
			return "", cmdutil.WithHint(replaced, "muster rollout ls "+undone.Module)
		}
		return checkPlanning(ctx, f, "the rollback to start")
	}
}
