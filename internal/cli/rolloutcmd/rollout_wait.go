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
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
)

// WaitForModules returns the condition that each module runs the given version and is
// healthy. It fails if a rollout halts, stalls, or is rolled back or superseded, if the
// planner is paused, if a step needs an operator, or if a module that needs no rollout is
// unhealthy. Placements on disconnected or drained nodes cause only a warning.
func WaitForModules(a *cmdutil.App, f api.Fleet, versions map[string]int64) cmdutil.Condition {
	left := maps.Clone(versions) // the modules that are still being waited for
	started := map[string]bool{} // the modules whose rollout has been seen
	return func(ctx context.Context) (string, error) {
		if len(left) == 0 {
			return "", nil
		}
		modules, err := api.All(ctx, f.Modules, api.ModuleFilter{})
		if err != nil {
			return "", err
		}
		firstPending := ""
		for _, name := range slices.Sorted(maps.Keys(left)) {
			if desired := desiredVersion(modules, name); desired != left[name] {
				if err := checkReplacedVersion(ctx, a, f, name, left[name], desired, started[name]); err != nil {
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
			firstPending = cmp.Or(firstPending, pending)
		}
		return firstPending, nil
	}
}

// desiredVersion returns the desired version of the named module, or 0 if it has none.
func desiredVersion(modules []api.ModuleVersion, name string) int64 {
	for _, v := range modules {
		if v.Name == name && v.Desired {
			return v.Version
		}
	}
	return 0
}

// WaitForRollout returns the condition that the rollout *r has succeeded, and keeps *r
// up to date.
func WaitForRollout(a *cmdutil.App, f api.Fleet, r *api.Rollout) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		d, err := f.Rollout(ctx, r.ID)
		if r.Automatic && api.IsCode(err, api.CodeNotFound) { // it has ended, and left the history
			return "", nil
		}
		if err != nil {
			return "", err
		}
		*r = d.Rollout
		cmdutil.NoteExit(ctx, work.RolloutExit(r))
		printEvidence(ctx, a, f, d)
		return checkRollout(a, d)
	}
}

// WaitForOwnResources returns the condition that a node's own resources are verified.
func WaitForOwnResources(a *cmdutil.App, f api.Fleet, nodeID string) cmdutil.Condition {
	var first api.OwnDeclaration // the first that is seen, so that the wait fails if a later change supersedes it
	return func(ctx context.Context) (string, error) {
		if first.Rollout == "" {
			d, err := f.Declaration(ctx, nodeID)
			if err != nil {
				return "", err
			}
			first = cmdutil.OrZero(d.Own)
			if first.Rollout == "" {
				return "", nil
			}
		}
		pending, err := WaitForRollout(a, f, &api.Rollout{ID: first.Rollout})(ctx)
		if !api.IsCode(err, api.CodeNotFound) {
			return pending, err
		}
		// Either the change was replaced before the planner saw it, or it has been verified, and the
		// rollouts of other nodes have pushed it out of the history.
		d, err := f.Declaration(ctx, nodeID)
		if err != nil {
			return "", err
		}
		if own := cmdutil.OrZero(d.Own); own.Rollout == "" && own.DeclaredAt.Equal(first.DeclaredAt) {
			return "", nil
		}
		replaced := errors.New("the change of the node's own resources was superseded by a later change")
		return "", cmdutil.WithHint(replaced, "muster machine config show "+nodeID)
	}
}

// waitForOwnRollback returns the condition that a node has returned from the undone change of its own resources. The
// verdict covers only the resources that are declared, so the agent's report must show that the others are gone.
func waitForOwnRollback(a *cmdutil.App, f api.Fleet, undone api.OwnChange) cmdutil.Condition {
	nothingStays := func(ctx context.Context) (string, error) {
		r, err := f.NodeReport(ctx, undone.NodeID)
		if err != nil {
			return "", err
		}
		i := slices.IndexFunc(r.Report.Lines, func(l resource.Line) bool { return l.CanGiveUp })
		if i < 0 {
			return "", nil
		}
		line := r.Report.Lines[i]
		text := fmt.Sprintf("node %s cannot confirm that %s is removed or stopped: %s", undone.Node, line.Ref, line.Reason)
		return "", cmdutil.WithHint(errors.New(display.Clean(text)), "muster machine config report "+undone.NodeID)
	}
	return cmdutil.WaitForAll([]cmdutil.Condition{WaitForOwnResources(a, f, undone.NodeID), nothingStays})
}

// checkReplacedVersion decides how the wait for a module version ends when the version is no longer
// desired. It returns nil if the version's rollout completed before the version was replaced, and
// otherwise an error. sawRollout says whether the caller has seen the rollout during this wait. If not,
// a completed rollout does not count, because it may date from an earlier deployment of the same
// version. desired is the version that has replaced it, or 0 if the module was removed.
func checkReplacedVersion(ctx context.Context, a *cmdutil.App, f api.Fleet, name string, version, desired int64, sawRollout bool) error {
	all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{Module: name})
	if err != nil {
		return err
	}
	if i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.To.Version == version }); i >= 0 {
		if all[i].State == api.RolloutRolledBack {
			printRollbackEvidence(ctx, a, f, all[i])
			return rolloutFailure(all[i])
		}
		if all[i].State == api.RolloutCompleted && sawRollout {
			return nil
		}
	}
	successor := fmt.Sprintf("version %d is desired now", desired)
	if desired == 0 {
		successor = "the module was removed"
	}
	return cmdutil.WithHint(fmt.Errorf("version %d of module %s was superseded: %s", version, name, successor), "muster module show "+name)
}

// checkModule returns what the rollout of a module's desired version is waiting for, or "" if the rollout
// has succeeded. It sets started[name] once the version has a rollout.
func checkModule(ctx context.Context, a *cmdutil.App, f api.Fleet, name string, version int64, started map[string]bool) (pending string, err error) {
	d, err := findVersionRollout(ctx, f, name)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return "", err
	}
	hasRollout := err == nil && d.To.Version == version
	// An abandoned rollout is ignored. Either it was an earlier attempt at this version, or the desired
	// version has changed since the caller read it, which the caller's next poll will notice.
	isAbandoned := d.State == api.RolloutRolledBack || d.State == api.RolloutSuperseded
	if hasRollout && !isAbandoned {
		started[name] = started[name] || d.ID != ""
		cmdutil.NoteExit(ctx, work.RolloutExit(&d.Rollout))
		printEvidence(ctx, a, f, d)
		return checkRollout(a, d)
	}

	// The rollout has not started. Fail if the planner will not start it without an operator.
	plan, err := f.Plan(ctx)
	if err != nil {
		return "", err
	}
	if plan.Stopped != "" {
		return "", planningStoppedError(plan.Stopped)
	}
	if i := slices.IndexFunc(plan.Report.Refused, func(l api.PlanLine) bool { return l.Module == name }); i >= 0 {
		return "", refusalError(plan.Report.Refused[i], "muster rollout plan")
	}
	return fmt.Sprintf("the rollout of %s version %d to start", name, version), nil
}

// checkRollout returns what a rollout is waiting for, or "" if it has succeeded.
func checkRollout(a *cmdutil.App, d api.RolloutDetail) (pending string, err error) {
	if err := rolloutFailure(d.Rollout); err != nil {
		return "", err
	}
	switch {
	case d.Stopped != "" && (!d.State.Ended() || len(d.Next) > 0): // planning is paused, and steps remain
		return "", planningStoppedError(d.Stopped)
	case isAboutToHalt(d):
		return fmt.Sprintf("the %s to halt", d.Title()), nil
	case len(d.Refused) > 0:
		return "", refusalError(d.Refused[0], "muster rollout status "+d.Ref())
	case d.State == api.RolloutPaused:
		return fmt.Sprintf("the %s to be resumed: %s", d.Title(), d.Reason), nil
	case !d.State.Ended():
		if need := blockingNeed(d); need != nil {
			return "", cmdutil.WithHint(need, "the rollout continues once that is done")
		}
		pending = fmt.Sprintf("the %s: %s", d.Title(), display.RolloutProgress(d.Rollout))
		if steps := currentSteps(d); len(steps) > 0 {
			pending += "; " + api.JoinNames(steps)
		} else if d.Kind != api.RolloutReboot && len(d.Waits) > 0 {
			pending += "; " + d.Waits[0].Text // nothing is being updated, so say what prevents that
		}
		// While no node is being rebooted, the progress can stand still for days, for example outside a
		// maintenance window. Tell the user what the next node is waiting for.
		inTurn := slices.ContainsFunc(d.Nodes, func(n api.RolloutNode) bool { return n.Step.InFlight() || n.Step == api.RebootPreparing })
		if reason := nextTurnWait(d); !inTurn && reason != "" {
			pending += "; " + reason
		}
		return pending, nil
	case d.Kind == api.RolloutReboot:
		return "", checkCompletedReboot(a, d.Rollout)
	case len(d.Next) > 0:
		return "the planner to update module " + d.Module, nil
	}
	if removal := PendingRemoval(d.Waits); removal != "" {
		return removal, nil
	}
	return checkCompletedRollout(a, d)
}

// refusalError returns the error for a step that the planner refuses.
func refusalError(refusal api.PlanLine, hint string) error {
	err := cmdutil.WithHint(errors.New(refusal.Text), hint)
	if refusal.Reason == api.PlanNodeNotReady {
		return cmdutil.MayPass("a node to become available: "+refusal.Text, err)
	}
	return err
}

// PendingRemoval returns what to wait for if one of the planner's waits is for a placement that a reachable
// node has yet to remove, and otherwise "". Such a placement may still be running, or finishing its work.
func PendingRemoval(waits []api.PlanLine) string {
	for _, l := range waits {
		if l.Reason == api.PlanBeingRemoved {
			return "a placement to end: " + l.Text
		}
	}
	return ""
}

// nextTurnWait returns why a reboot rollout has not started on its next node, or "" if d gives no reason.
// Lines in d.Waits that are about a placement may be unrelated to the rollout, so they are used only as a
// last resort.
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

// currentSteps returns a phrase such as "web-1 is starting" for each node or placement that the rollout
// is working on now.
func currentSteps(d api.RolloutDetail) (steps []string) {
	for _, n := range d.Nodes {
		if n.Step.InFlight() || n.Step == api.RebootPreparing {
			steps = append(steps, strings.TrimSuffix(fmt.Sprintf("%s is %s: %s", n.Title, n.Step, n.Reason), ": "))
		}
	}
	for _, p := range d.Placements {
		if !isBeingUpdated(p) {
			continue
		}
		step := fmt.Sprintf("%s is %s", display.PlacementTitle(p.Name, d.Module, p.NodeID, p.Node), p.Progress)
		if p.Reason != "" {
			step += " (" + p.Reason + ")"
		}
		steps = append(steps, step)
	}
	return steps
}

func isBeingUpdated(p api.RolloutPlacement) bool {
	return p.Progress == api.ProgressStarting || p.Progress == api.ProgressVerifying
}

// blockingNeed returns an error that describes the problem an operator must resolve before the rollout can
// continue. It returns nil if there is no such problem, or if the rollout still has other work to do.
func blockingNeed(d api.RolloutDetail) (need error) {
	if len(d.Next) > 0 || slices.ContainsFunc(d.Placements, isBeingUpdated) {
		return nil
	}
	for _, l := range d.Waits {
		inTurn := slices.ContainsFunc(d.Nodes, func(n api.RolloutNode) bool { return n.ID == l.Node && n.Step.InFlight() })
		if d.Kind == api.RolloutReboot && !inTurn && l.Attention == api.AttentionDataWaiting {
			// The rollout has not begun to drain this node, so this wait for the node's data belongs to
			// some other request, and does not block the rollout.
			continue
		}
		switch l.Attention {
		case api.AttentionFenceWaiting:
			// The planner is waiting for proof that a node has stopped its workloads.
			// This wait can end by itself, if the agent reconnects or a BMC reports that the machine is off.
			return cmdutil.MayPass("another node: "+l.Text, errors.New(l.Text))
		case api.AttentionDataWaiting, api.AttentionApplyFailed:
			need = cmp.Or(need, errors.New(l.Text))
		}
	}
	return need
}

// checkCompletedRollout checks that the placements of a completed rollout are healthy
// now. A placement that is stopped, or deferred because its node is disconnected or drained, causes only a
// warning, unless every placement is deferred.
func checkCompletedRollout(a *cmdutil.App, d api.RolloutDetail) (pending string, err error) {
	var deferred, stopped []api.RolloutPlacement
	for _, p := range d.Placements {
		switch p.Progress {
		case api.ProgressVerified:
			continue
		case api.ProgressStopped:
			stopped = append(stopped, p)
		case api.ProgressDeferred:
			deferred = append(deferred, p)
		case api.ProgressUnhealthy:
			return "", unhealthyPlacementError(d, p)
		default:
			pending = cmp.Or(pending, strings.TrimSuffix(fmt.Sprintf("%s, which is %s: %s", withNode(d, p), p.Progress, p.Reason), ": "))
		}
	}
	if pending != "" {
		return pending, nil
	}
	if len(deferred) > 0 && len(deferred) == len(d.Placements) {
		// No placement could be verified. Fail only if that lasts, because the nodes may just be rebooting,
		// or reconnecting after the control plane was restored.
		p := deferred[0]
		return "", cmdutil.MayPass(fmt.Sprintf("%s: %s", withNode(d, p), p.Reason), unhealthyPlacementError(d, p))
	}
	for _, p := range append(deferred, stopped...) {
		a.Warn(a.Stderr, "%s was not verified: %s", withNode(d, p), p.Reason)
	}
	return "", nil
}

// withNode names a placement of a rollout and its node.
func withNode(d api.RolloutDetail, p api.RolloutPlacement) string {
	return api.PlacementName(p.Name, d.Module, p.NodeID) + " on " + p.Node
}

func unhealthyPlacementError(d api.RolloutDetail, p api.RolloutPlacement) error {
	return cmdutil.WithHint(fmt.Errorf("module %s is not healthy: %s: %s", d.Module, withNode(d, p), p.Reason), "muster rollout status "+d.Module)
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
	ref := r.Ref()
	hint := "muster rollout status " + ref + " shows what it is waiting for" + work.RolloutExit(&r).Suffix()
	switch {
	case r.State == api.RolloutRolledBack && r.Kind == api.RolloutModule:
		hint = fmt.Sprintf("the rollback restores version %d; see muster rollout ls %s", r.From.Version, r.Module)
	case r.State == api.RolloutRolledBack && r.Kind == api.RolloutInputs:
		hint = "the placements return to the earlier value; see muster rollout ls " + r.Module
	case r.State.Ended():
		hint = "muster rollout ls " + cmp.Or(r.Module, "--all")
	case r.State == api.RolloutHalted && r.Module != "":
		hint = work.HaltAdvice(&r)
	case r.State == api.RolloutHalted && r.Kind == api.RolloutOwn:
		hint = "set a corrected declaration, retry with muster rollout resume " + ref + ", or roll back with muster rollout undo " + ref
	case r.State == api.RolloutHalted:
		hint = "fix the cause, then run muster rollout resume " + ref
	}
	return cmdutil.WithHint(fmt.Errorf("the %s %s", r.Title(), text), hint)
}

// checkCompletedReboot warns about the nodes and packages that a completed reboot rollout left out.
// It returns an error if the rollout verified no node, or if a patch could not reach some of its nodes.
func checkCompletedReboot(a *cmdutil.App, r api.Rollout) error {
	skipped := map[string][]string{} // node names, by the updates that they skipped; each entry becomes one warning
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
	if r.Patch != nil && len(r.Deferred) > 0 {
		// A node that missed a module's rollout is updated when it reconnects, but a missed patch is not retried.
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
		if err != nil {
			return "", err
		}
		if d.Stopped != "" {
			return "", planningStoppedError(d.Stopped)
		}
		return "the rollback to start", nil
	}
}
