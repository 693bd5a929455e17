package rolloutcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
)

// WaitForModules returns the condition that each module runs the given version and is
// healthy. It fails if a rollout halts, stalls, or is rolled back or superseded, if the
// planner is paused, if a step needs an operator, or if a module that needs no rollout is
// unhealthy. Placements on disconnected or drained nodes cause only a warning.
func WaitForModules(a *cmdutil.App, f api.Fleet, versions map[string]int64) cmdutil.Condition {
	left, started := maps.Clone(versions), map[string]bool{}
	return func(ctx context.Context) (string, error) {
		if len(left) == 0 {
			return "", nil
		}
		modules, err := api.All(ctx, f.Modules, api.ModuleFilter{})
		if err != nil {
			return "", err
		}
		first := ""
		for _, name := range slices.Sorted(maps.Keys(left)) {
			if !slices.ContainsFunc(modules, func(v api.ModuleVersion) bool { return v.Name == name && v.Version == left[name] && v.Desired }) {
				if err := checkReplacedVersion(ctx, f, name, left[name], started[name]); err != nil {
					return "", err
				}
				delete(left, name)
				continue
			}
			pending, err := checkModule(ctx, a, f, name, left[name], started)
			if err != nil {
				return "", err
			}
			if pending == "" {
				delete(left, name)
			}
			first = cmp.Or(first, pending)
		}
		return first, nil
	}
}

// WaitForRollout returns the condition that the rollout *r has succeeded, and keeps *r
// up to date.
func WaitForRollout(a *cmdutil.App, f api.Fleet, r *api.Rollout) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		d, err := f.Rollout(ctx, r.ID)
		if err != nil {
			return "", err
		}
		*r = d.Rollout
		cmdutil.NoteExit(ctx, work.RolloutExit(r))
		return checkRollout(a, d)
	}
}

// checkReplacedVersion returns the error for a version that is no longer desired, or nil
// if its rollout completed first. Unless that rollout was seen to start, a completed one
// may be from an earlier time that the version was desired.
func checkReplacedVersion(ctx context.Context, f api.Fleet, name string, version int64, started bool) error {
	all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{Module: name})
	if err != nil {
		return err
	}
	switch i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.To.Version == version }); {
	case i < 0:
	case all[i].State == api.RolloutRolledBack:
		return rolloutFailure(all[i])
	case all[i].State == api.RolloutCompleted && started:
		return nil
	}
	return cmdutil.WithHint(fmt.Errorf("version %d of module %s was superseded: it is no longer desired", version, name), "muster module show "+name)
}

// checkModule returns what the desired version of a module is waiting for. It adds the
// module to started once that version has a rollout.
func checkModule(ctx context.Context, a *cmdutil.App, f api.Fleet, name string, version int64, started map[string]bool) (pending string, err error) {
	d, err := f.Rollout(ctx, name)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return "", err
	}
	// A rollout that was abandoned belongs to an earlier attempt at this version, or has
	// changed the desired version since the caller read it.
	if err == nil && d.To.Version == version && d.State != api.RolloutRolledBack && d.State != api.RolloutSuperseded {
		started[name] = started[name] || d.ID != ""
		cmdutil.NoteExit(ctx, work.RolloutExit(&d.Rollout))
		return checkRollout(a, d)
	}
	plan, err := f.Plan(ctx)
	if err != nil {
		return "", err
	}
	if plan.Stopped != "" {
		return "", planningStoppedError(plan.Stopped)
	}
	if i := slices.IndexFunc(plan.Report.Refused, func(l api.PlanLine) bool { return l.Module == name }); i >= 0 {
		return "", cmdutil.WithHint(errors.New(plan.Report.Refused[i].Text), "muster rollout plan")
	}
	return fmt.Sprintf("the rollout of %s version %d to start", name, version), nil
}

// checkRollout returns what a rollout is waiting for, or "" if it has succeeded.
func checkRollout(a *cmdutil.App, d api.RolloutDetail) (pending string, err error) {
	if err := rolloutFailure(d.Rollout); err != nil {
		return "", err
	}
	switch {
	case d.Stopped != "" && (!d.State.Ended() || len(d.Next) > 0):
		return "", planningStoppedError(d.Stopped)
	case len(d.Refused) > 0:
		return "", cmdutil.WithHint(errors.New(d.Refused[0].Text), "muster rollout status "+rolloutRef(d.Rollout))
	case d.State == api.RolloutPaused:
		return fmt.Sprintf("the %s to be resumed: %s", d.Title(), d.Reason), nil
	case !d.State.Ended():
		if need := blockingNeed(d); need != nil {
			return "", cmdutil.WithHint(need, "the rollout continues once that is done")
		}
		pending = fmt.Sprintf("the %s: %s", d.Title(), display.RolloutProgress(d.Rollout))
		if steps := currentSteps(d); len(steps) > 0 {
			pending += "; " + api.JoinNames(steps)
		}
		// Between turns, the counts can stay the same for days, as outside a maintenance window.
		inTurn := slices.ContainsFunc(d.Nodes, func(n api.RolloutNode) bool { return n.Step.InFlight() })
		if reason := nextTurnWait(d); !inTurn && reason != "" {
			pending += "; " + reason
		}
		return pending, nil
	case d.Kind == api.RolloutReboot:
		return "", checkCompletedReboot(a, d.Rollout)
	case len(d.Next) > 0:
		return "the planner to update module " + d.Module, nil
	}
	return checkCompletedRollout(a, d)
}

// nextTurnWait returns why the next turn of a reboot rollout does not begin, or "". The rollout's waits
// also cover the placements on its nodes, which may wait for something else.
func nextTurnWait(d api.RolloutDetail) string {
	if d.Kind != api.RolloutReboot {
		return ""
	}
	for _, l := range d.Waits {
		if l.Placement == "" {
			return l.Text
		}
	}
	for _, n := range d.Nodes {
		if n.Deferral != "" {
			return "node " + n.Title + " cannot begin its turn yet: " + n.Reason
		}
	}
	if len(d.Waits) > 0 {
		return d.Waits[0].Text
	}
	return ""
}

// currentSteps says what each node or placement does whose turn it is.
func currentSteps(d api.RolloutDetail) (steps []string) {
	for _, n := range d.Nodes {
		if n.Step.InFlight() || n.Step == api.RebootPreparing {
			steps = append(steps, fmt.Sprintf("%s is %s", n.Title, n.Step))
		}
	}
	for _, p := range d.Placements {
		if p.Progress == api.ProgressStarting || p.Progress == api.ProgressVerifying {
			steps = append(steps, fmt.Sprintf("%s is %s", p.Name, p.Progress))
		}
	}
	return steps
}

// blockingNeed returns what a person must do for a rollout that has nothing else to do, or nil.
func blockingNeed(d api.RolloutDetail) (need error) {
	isBusy := func(p api.RolloutPlacement) bool {
		return p.Progress == api.ProgressStarting || p.Progress == api.ProgressVerifying
	}
	if len(d.Next) > 0 || slices.ContainsFunc(d.Placements, isBusy) {
		return nil
	}
	for _, l := range d.Waits {
		inTurn := slices.ContainsFunc(d.Nodes, func(n api.RolloutNode) bool { return n.ID == l.Node && n.Step.InFlight() })
		if d.Kind == api.RolloutReboot && !inTurn && l.Attention == api.AttentionDataWaiting {
			continue // another request waits for that, since the node is not being drained yet
		}
		switch l.Attention {
		case api.AttentionFenceWaiting: // the agent may reconnect, or a BMC may report that the machine is off
			return cmdutil.MayPass("another node: "+l.Text, errors.New(l.Text))
		case api.AttentionDataWaiting, api.AttentionApplyFailed:
			need = cmp.Or(need, errors.New(l.Text))
		}
	}
	return need
}

// checkCompletedRollout checks that the placements of a completed rollout are healthy
// now.
func checkCompletedRollout(a *cmdutil.App, d api.RolloutDetail) (pending string, err error) {
	var deferred, stopped []api.RolloutPlacement
	for _, p := range d.Placements {
		switch p.Progress {
		case api.ProgressVerified:
		case api.ProgressStopped:
			stopped = append(stopped, p)
		case api.ProgressDeferred:
			deferred = append(deferred, p)
		case api.ProgressUnhealthy:
			return "", unhealthyPlacementError(d, p)
		default:
			pending = cmp.Or(pending, strings.TrimSuffix(fmt.Sprintf("%s on %s, which is %s: %s", p.Name, p.Node, p.Progress, p.Reason), ": "))
		}
	}
	if pending != "" {
		return pending, nil
	}
	if len(deferred) > 0 && len(deferred) == len(d.Placements) {
		p := deferred[0] // its node may be rebooting, or reconnecting after a restore
		return "", cmdutil.MayPass(fmt.Sprintf("%s on %s: %s", p.Name, p.Node, p.Reason), unhealthyPlacementError(d, p))
	}
	for _, p := range append(deferred, stopped...) {
		a.Warn(a.Stderr, "%s on %s was not verified: %s", p.Name, p.Node, p.Reason)
	}
	return "", nil
}

func unhealthyPlacementError(d api.RolloutDetail, p api.RolloutPlacement) error {
	return cmdutil.WithHint(fmt.Errorf("module %s is not healthy: %s on %s: %s", d.Module, p.Name, p.Node, p.Reason), "muster rollout status "+d.Module)
}

func planningStoppedError(by string) error {
	return cmdutil.WithHint(fmt.Errorf("nothing is rolled out because planning was paused by %s", by), "muster admin blueprint enable")
}

// rolloutFailure returns an error if r has failed or was abandoned.
func rolloutFailure(r api.Rollout) error {
	text := map[api.RolloutState]string{
		api.RolloutHalted:     "has halted",
		api.RolloutStalled:    "has stalled",
		api.RolloutRolledBack: "was rolled back",
		api.RolloutSuperseded: "was superseded by a later change",
	}[r.State]
	if text == "" {
		return nil
	}
	if r.Reason != "" && r.State != api.RolloutSuperseded {
		text += ": " + r.Reason
	}
	ref := rolloutRef(r)
	hint := "muster rollout status " + ref + " shows what it is waiting for" + work.RolloutExit(&r).Suffix()
	switch {
	case r.State.Ended():
		hint = "muster rollout ls " + cmp.Or(r.Module, "--all")
	case r.State == api.RolloutHalted && r.Kind == api.RolloutModule:
		hint = "add a corrected version, retry with muster rollout resume " + ref + ", or roll back with muster rollout undo " + ref
	case r.State == api.RolloutHalted:
		hint = "fix the cause, then run muster rollout resume " + ref
	}
	return cmdutil.WithHint(fmt.Errorf("the %s %s", r.Title(), text), hint)
}

// rolloutRef returns the shortest argument that selects r while it is active.
func rolloutRef(r api.Rollout) string { return cmp.Or(r.Module, r.ID) }

// checkCompletedReboot warns about the nodes and packages that a completed reboot rollout left out,
// and fails if that is all of them.
func checkCompletedReboot(a *cmdutil.App, r api.Rollout) error {
	skipped := map[string][]string{} // many nodes skip the same
	var unrebooted []string
	for _, n := range r.Nodes {
		if n.Patch.DeclinedReboot != "" {
			unrebooted = append(unrebooted, n.Title)
		}
		if n.Patch.Skipped != "" {
			skipped[n.Patch.Skipped] = append(skipped[n.Patch.Skipped], n.Title)
		}
		if n.Step != api.RebootDone && n.Step != api.RebootUnchanged {
			a.Warn(a.Stderr, "node %s was not verified: %s", n.Title, n.Reason)
		}
		if n.Step == api.RebootDone && n.Reason != "" {
			a.Warn(a.Stderr, "node %s is done, but %s", n.Title, n.Reason)
		}
	}
	for _, what := range slices.Sorted(maps.Keys(skipped)) {
		a.Warn(a.Stderr, "not updated on %s: %s", api.ListSome(skipped[what]), what)
	}
	if len(unrebooted) > 0 {
		a.Warn(a.Stderr, "a reboot is still needed on %s; run muster machine reboot --selector reboot_needed=yes", api.ListSome(unrebooted))
	}
	if r.Patch != nil && len(r.Deferred) > 0 { // unlike a module, nothing catches up with them later
		return cmdutil.WithHint(fmt.Errorf("the %s could not reach %s", r.Title(), api.Count(len(r.Deferred), "node")), "muster rollout status "+r.ID)
	}
	if r.Verified == 0 {
		return cmdutil.WithHint(fmt.Errorf("the %s verified no node", r.Title()), "muster rollout status "+r.ID)
	}
	return nil
}

// waitForRebootRollback returns the condition that the nodes of an undone reboot rollout
// run their previous images.
func waitForRebootRollback(a *cmdutil.App, f api.Fleet, undone api.Rollout) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		if !undone.ChangedImages() {
			return "", nil
		}
		all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{})
		if err != nil {
			return "", err
		}
		if i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.RollbackOf == undone.ID }); i >= 0 {
			return WaitForRollout(a, f, &all[i])(ctx)
		}
		d, err := f.Rollout(ctx, undone.ID)
		if err == nil && d.Stopped != "" {
			err = planningStoppedError(d.Stopped)
		}
		return "the rollback to start", err
	}
}
