package planning

import (
	"context"
	"maps"
	"reflect"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/safego"
)

// ChangeRollouts lets the function edit change the rollouts, and stores the result as the new target
// blueprint, whether or not planning is enabled. The change takes effect at once: a plan that is being
// computed from the previous target is discarded, because a plan can replace only its own parent.
//
// edit receives a shallow copy of the target, or an empty blueprint if there is no target yet. It may
// modify the slice b.Rollouts and should set b.Reason, but must change nothing else. edit runs inside the
// transaction, and again if that is retried. If it changes no rollout, no blueprint is created.
//
// A rollback changes a module's desired version, which can cause disruption or loss (an api.Impact).
// It is then refused, unless the caller confirms it by listing the name of each affected module.
func (s *Service) ChangeRollouts(
	ctx context.Context, now time.Time, by api.Caller, confirm []string, edit func(t *store.Tx, b *api.Blueprint) error,
) error {
	return s.Write(ctx, "changing a rollout", now, by, func(t *store.Tx) error {
		return s.editRollouts(t, confirm, edit)
	})
}

// editRollouts is ChangeRollouts within a transaction.
func (s *Service) editRollouts(t *store.Tx, confirm []string, edit func(*store.Tx, *api.Blueprint) error) error {
	id, err := s.newBlueprintID(t.Now)
	if err != nil {
		return err
	}
	prev, parent, err := s.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	var b api.Blueprint
	if parent != nil {
		b = *parent
	}
	before := b.Rollouts
	b.ID, b.Parent = id, prev.ID
	b.CreatedAt, b.Reason = t.Now, ""
	b.Rollouts = slices.Clone(before)
	if err := edit(t, &b); err != nil {
		return err
	}
	if reflect.DeepEqual(before, b.Rollouts) {
		return nil
	}
	report := api.PlanReport{Parent: b.Parent, Blueprint: b.ID, Done: []api.PlanLine{{Text: b.Reason}}}
	encoded, err := encodeBlueprint(t, parent, &b, report)
	if err != nil {
		return err
	}
	return GuardChange(t, confirm, func() error {
		if _, err := replaceTarget(t, prev, parent, encoded); err != nil {
			return err
		}
		for _, r := range newRollbacks(parent, &b) {
			if err := restoreDesiredVersion(t, r); err != nil {
				return err
			}
		}
		return nil
	})
}

// acknowledgeRollback records in b that an operator has selected version v after a rollback, so that the
// fleet status stops reporting the rollback. SSH keys and other access that the failed version took away
// stay revoked.
func acknowledgeRollback(b *api.Blueprint, v api.ModuleVersion, by api.Caller) {
	i := slices.IndexFunc(b.Rollouts, func(r api.Rollout) bool { return r.Kind == api.RolloutModule && r.Module == v.Name })
	if i < 0 {
		return
	}
	r := &b.Rollouts[i]
	if r.RollbackOf != "" && r.To.Version == v.Version {
		r.Acknowledged = true
	}
	if r.Undone != nil && v.Version < r.Undone.Version {
		r.Undone = r.Undone.Accepted()
	}
	b.Reason = "the rollback of module " + v.Name + " was acknowledged by " + by.String()
}

func (op Operations) PauseRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	if err := op.requireStarted(ctx, "pause", ref); err != nil {
		return api.Rollout{}, err
	}
	return op.SavePause(ctx, op.Now(), op.by, ref, r)
}

// SavePause stops a rollout from starting further changes.
func (s *Service) SavePause(ctx context.Context, now time.Time, by api.Caller, ref string, req api.RolloutRequest) (api.Rollout, error) {
	return s.transitionRollout(ctx, now, by, ref, rolloutTransition{
		event: lifecycle.PauseRollout, verb: "pause", past: "paused", reason: req.Reason,
	})
}

// PauseReboots pauses the running rollouts of reboots, patches and image upgrades, for the given reason.
func (s *Service) PauseReboots(t *store.Tx, reason string) error {
	return s.editRollouts(t, nil, func(t *store.Tx, b *api.Blueprint) error {
		b.Reason = "reboots and patches were paused, because " + reason
		for i := range b.Rollouts {
			if r := &b.Rollouts[i]; r.Kind == api.RolloutReboot && r.State.Running() {
				r.State, r.Reason, r.ProgressAt = api.RolloutPaused, reason, t.Now
			}
		}
		return nil
	})
}

// ResumeRollout continues a rollout. With r.Force the rollout ignores the disruption budget, and the
// impact of that must be confirmed.
func (op Operations) ResumeRollout(ctx context.Context, ref string, r api.ResumeRolloutRequest) (api.Rollout, error) {
	if err := op.requireStarted(ctx, "resume", ref); err != nil {
		return api.Rollout{}, err
	}
	return op.SaveResume(ctx, op.Now(), op.by, ref, r)
}

// SaveResume continues a rollout and restarts its deadlines. An earlier override of the budget or of the
// maintenance windows ends, unless req repeats it. req must confirm the effects of req.Force.
func (s *Service) SaveResume(ctx context.Context, now time.Time, by api.Caller, ref string, req api.ResumeRolloutRequest) (api.Rollout, error) {
	c := rolloutTransition{
		event: lifecycle.ResumeRollout, verb: "resume", past: "resumed", reason: req.Reason,
		force: req.Force, ignoreWindows: req.IgnoreWindows, accept: req.AcceptDifferences,
	}
	if req.IgnoreWindows {
		c.past = "exempted from the maintenance windows"
	}
	if req.Force {
		c.past, c.override = "forced", Override{Confirm: req.Confirm}
	}
	return s.transitionRollout(ctx, now, by, ref, c)
}

func (op Operations) UndoRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	if err := op.requireStarted(ctx, "undo", ref); err != nil {
		return api.Rollout{}, err
	}
	return op.SaveUndo(ctx, op.Now(), op.by, ref, r)
}

// SaveUndo abandons a rollout. For a module's version, it makes the previous version the desired one.
func (s *Service) SaveUndo(ctx context.Context, now time.Time, by api.Caller, ref string, req api.RolloutRequest) (api.Rollout, error) {
	in, _, err := s.ReadInput(ctx, false)
	if err != nil {
		return api.Rollout{}, err
	}
	return s.transitionRollout(ctx, now, by, ref, rolloutTransition{
		event: lifecycle.UndoRollout, verb: "undo", past: "undone", reason: req.Reason, confirm: req.Confirm, fleet: in,
	})
}

// A rolloutTransition is an operator's request to change a rollout's state.
type rolloutTransition struct {
	event         api.Event
	verb, past    string // for messages, such as "pause" and "paused"
	reason        string
	confirm       []string // the modules for which the operator accepts the impact of an undo
	force         bool
	override      Override // what ignoring the disruption budget would do, and the operator's confirmation of that
	ignoreWindows bool
	accept        []string // the DifferenceCode of each node whose lost services the operator accepts; see acceptDifferences

	fleet planner.Input // for an undo, shows whether the nodes can take the earlier version
}

// transitionRollout applies an operator's request to pause, resume or undo the rollout that ref names, and
// returns the updated rollout.
func (s *Service) transitionRollout(
	ctx context.Context, now time.Time, by api.Caller, ref string, c rolloutTransition,
) (r api.Rollout, err error) {
	summary := c.past + " by " + by.String()
	if c.force || c.ignoreWindows || c.reason != "" {
		if err := store.ValidateReason(c.reason); err != nil {
			return r, err
		}
		summary += ": " + c.reason
	}
	err = s.ChangeRollouts(ctx, now, by, c.confirm, func(t *store.Tx, b *api.Blueprint) (err error) {
		if r, err = findRollout(t, resolveModule(b, ref)); err != nil {
			return err
		}
		i := indexOfRollout(b.Rollouts, r.ID)
		inTarget := i >= 0
		if inTarget {
			r = b.Rollouts[i]
		}

		// Anything but a plain reboot within the budget needs the permission to change the plan. To see
		// whether images change, look at each node's entry: r.Image is empty in a rollback, which
		// returns each node to its own previous image.
		changesImage := slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Image.Digest != "" })
		onlyReboots := r.Kind == api.RolloutReboot && !changesImage
		overridesBudget := c.force || r.Forced || c.ignoreWindows
		if !onlyReboots || overridesBudget {
			if err := by.Require(api.ActPlanChange, c.verb+" a rollout that overrides the budget or does more than reboot"); err != nil {
				return err
			}
		}
		if err := acceptDifferences(&r, c.accept); err != nil {
			return err
		}

		// Handle the requests that are refused or leave the rollout's state as it is.
		next, allowed := lifecycle.ApplyRollout(r.State, c.event)
		isPlainResume := c.event == lifecycle.ResumeRollout && !c.force
		resumesCompleted := isPlainResume && r.State == api.RolloutCompleted
		switch {
		case c.ignoreWindows && r.Kind != api.RolloutReboot:
			return api.Invalid("ignore_windows", "the %s does not wait for maintenance windows; "+
				"see what it waits for with muster rollout status", r.Title())
		case r.Revokes && c.event != lifecycle.ResumeRollout:
			return c.refuse(r, "it takes access away; to grant that again, set another value")
		case resumesCompleted && inTarget && hasRetries(b, r):
			// A new ResumedAt makes the planner retry the placements that were reverted, and the inputs that
			// were rolled back. The rollout stays completed, so that another failure on one node cannot roll
			// back all the others.
			b.Rollouts[i].ResumedAt = t.Now
			b.Reason = "the " + r.Title() + " was " + summary
			r = b.Rollouts[i]
			return nil
		case isPlainResume && r.State == api.RolloutProgressing && r.WithholdsInputs():
			return c.refuse(r, "it is still in progress; wait for it with muster rollout status %s --wait, "+
				"and then resume it to try the change again", r.ID)
		case !allowed && r.State == api.RolloutHalted:
			return c.refuse(r, "it has already halted; continue it with muster rollout resume %s, "+
				"or abandon it with muster rollout undo %s", r.ID, r.ID)
		case !allowed:
			return c.refuse(r, "it has ended in state %s; see muster rollout ls for the active ones", r.State)
		case next == r.State && !c.changesMoreThanState(r):
			return nil
		case r.Patch != nil && r.State.Ended() && !r.ChangedImages():
			return c.refuse(r, "it has ended, and updates are never uninstalled; "+
				"to return a package to an earlier version, declare that version")
		case r.Kind == api.RolloutOwn:
			if err := s.ControlOwnRollout(t, r, c.event); err != nil {
				return err
			}
		case !inTarget && r.Kind == api.RolloutReboot:
			return c.refuse(r, "a later reboot has started since; select an image with muster machine reboot --image")
		case !inTarget && r.Kind == api.RolloutInputs:
			return c.refuse(r, "a later change has followed it; set the earlier value again")
		case c.event == lifecycle.UndoRollout && r.Kind == api.RolloutInputs && !r.CanBeUndone():
			return c.refuse(r, "it already returns to the earlier value; try the new one again with muster rollout resume %s", r.ID)
		case !inTarget:
			return c.refuse(r, "only the latest rollout of a desired module can be changed; select a version with muster module use")
		}

		if c.event != lifecycle.PauseRollout && changesImage {
			if err := by.Require(api.ActBootContent, c.verb+" a rollout that changes the image of nodes"); err != nil {
				return err
			}
		}
		if c.event == lifecycle.UndoRollout && r.Kind == api.RolloutModule {
			if err := c.checkUndo(t, r); err != nil {
				return err
			}
		}
		if c.event == lifecycle.UndoRollout && r.Kind == api.RolloutInputs {
			if reason := planner.InputRollbackBlocker(c.fleet, r); reason != "" {
				return c.refuse(r, "%s; to accept that, set the earlier value again with --abandon-data %s", reason, r.Module)
			}
		}
		if c.event == lifecycle.UndoRollout {
			if r.Unstoppable, err = findUnstoppable(t, r); err != nil {
				return err
			}
			// In a dry run, describe what the undo would do.
			if err := assumeUndo(ctx, t, r); err != nil {
				return err
			}
		}
		if c.force {
			c.override.find = func(in planner.Input) []api.Impact { return planner.ForcedRolloutImpacts(in, r) }
		}
		if err := c.override.review(t, b); err != nil {
			return err
		}

		r.State, r.Reason = next, summary
		r.ProgressAt = t.Now
		if c.event == lifecycle.UndoRollout {
			r.UndoRequest = api.Cause{By: by.String(), Reason: c.reason}
		}
		if c.event == lifecycle.ResumeRollout {
			r.Reason, r.ResumedAt = "", t.Now
			r.Forced, r.IgnoresWindows = c.force, c.ignoreWindows
		}
		b.Rollouts[i] = r
		b.Reason = "the " + r.Title() + " was " + summary
		return RecordOverride(t, c.override, "rollout/"+r.ID, db.Detail{"operation": c.event, "reason": c.reason})
	})
	return r, err
}

// changesMoreThanState reports whether c has an effect even if r stays in its state: it newly
// exempts r from the disruption budget or the maintenance windows, or accepts the loss of services on
// some of r's nodes.
func (c rolloutTransition) changesMoreThanState(r api.Rollout) bool {
	forces, exempts := c.force && !r.Forced, c.ignoreWindows && !r.IgnoresWindows
	return forces || exempts || len(c.accept) > 0
}

// hasRetries reports whether the completed rollout r of blueprint b leaves something to try again: inputs that
// were rolled back, or a placement that has not stayed healthy for the minimum time since it was started.
func hasRetries(b *api.Blueprint, r api.Rollout) bool {
	return r.WithholdsInputs() || slices.ContainsFunc(b.Nodes, func(n api.BlueprintNode) bool {
		return slices.ContainsFunc(n.Placements, func(p api.BlueprintPlacement) bool {
			return p.Module == r.Module && p.Unverified != nil
		})
	})
}

// checkUndo returns a conflict unless a module rollout has a version to return to.
func (c rolloutTransition) checkUndo(t *store.Tx, r api.Rollout) error {
	failed, err := findDesiredModule(t, r.Module)
	switch {
	case err != nil:
		return err
	case failed.Version != r.To.Version:
		return c.refuse(r, "that version is no longer desired; see muster module show %s", r.Module)
	case r.From.Version == 0:
		return c.refuse(r, "no earlier version was rolled out completely; "+
			"add a corrected version, or remove the module with muster module rm %s", r.Module)
	case r.From.Version == r.To.Version && maps.Equal(r.From.Secrets, r.To.Secrets):
		return c.refuse(r, "it already returns to the last good version; select another with muster module use %s VERSION", r.Module)
	case r.From.Version == r.To.Version:
		return c.refuse(r, "only a secret changed; set the previous value again with muster secret set")
	}
	v, err := findRestoredVersion(t, r)
	if err != nil {
		return err
	}
	failed.Version = v.Version // to compare the rest
	if v.KeptRule != nil && failed.Equal(v.Document) && len(r.Inputs) == 0 {
		return c.refuse(r, "only the placement rule changed, which an undo leaves alone; "+
			"to return to the earlier rule, run muster module use %s %d", r.Module, r.From.Version)
	}
	if reason := planner.RollbackBlocker(c.fleet, v.Document); reason != "" {
		return refuseRollback(r, reason+"; correct that, or add a new version")
	}
	return nil
}

// refuse returns the conflict for a request that cannot be applied to r. format and args give the reason.
func (c rolloutTransition) refuse(r api.Rollout, format string, args ...any) error {
	p := api.Problemf(api.CodeConflict, "cannot %s the %s: "+format, append([]any{c.verb, r.Title()}, args...)...)
	p.State = string(r.State)
	return p
}

// maxStartAttempts limits the planning passes that one request runs to start a rollout. A pass has to be
// repeated only if the target changed while it was planning.
const maxStartAttempts = 3

// startNextRollout makes sure that the rollout of a module's desired version has started, if ref names a
// module. If the planning loop has not yet reacted to a change of the module, it runs the planner itself.
// It returns the planner's input and, if the rollout still has not started, that rollout.
func (s *Service) startNextRollout(ctx context.Context, ref string) (in planner.Input, unstarted *api.Rollout, err error) {
	// Planning is the control plane's own work, and must not become part of the caller's dry run. The new
	// context therefore inherits only the cancellation of ctx, and not its values.
	planCtx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer safego.OnDone(ctx, cancel)()
	var planErr error
	for attempt := 0; ; attempt++ {
		if in, _, err = s.ReadInput(ctx, false); err != nil {
			return in, nil, err
		}
		next, found := planner.NextRollout(in, ref)
		switch {
		case !found:
			return in, nil, nil
		case planErr != nil:
			return in, &next, planErr
		case attempt == maxStartAttempts:
			return in, &next, nil
		}
		target, _, err := s.LoadTarget(ctx)
		if err != nil {
			return in, &next, err
		}
		if !target.Planning {
			return in, &next, nil // no rollout starts while planning is stopped
		}
		planErr = s.History.UnlessRecovering(planCtx, s.RunPlanner)
	}
}

// requireStarted returns a conflict if ref names a module whose next rollout cannot start yet. The request,
// which verb names, would otherwise be applied to the module's previous rollout.
func (s *Service) requireStarted(ctx context.Context, verb, ref string) error {
	_, unstarted, err := s.startNextRollout(ctx, ref)
	if err != nil {
		return err
	}
	if unstarted == nil {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot %s the %s: it has not started; "+
		"muster rollout plan shows why, and muster module use selects another version", verb, unstarted.Title())
}
