package control

import (
	"cmp"
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

func (s session) Rollouts(ctx context.Context, f api.RolloutFilter) (api.Page[api.Rollout], error) {
	return s.store.Rollouts(ctx, f)
}

// maxStartAttempts limits how often a request plans to start a rollout. A plan is lost
// only if the target changes meanwhile.
const maxStartAttempts = 3

// startNextRollout makes sure that, if ref names a module, the module's latest rollout is
// that of its desired revision. It plans if the planning loop has not yet reacted to a
// change. It returns the planner's input, and the rollout if it still has not started.
func (c *Control) startNextRollout(ctx context.Context, ref string) (in planner.Input, unstarted *api.Rollout, err error) {
	// The plan is the control plane's own work, so it must not be part of a dry run.
	planCtx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	var planErr error
	for attempt := 0; ; attempt++ {
		if in, _, err = c.readInput(ctx, false); err != nil {
			return in, nil, err
		}
		next, found := planner.NextRollout(in, ref)
		switch {
		case !found:
			return in, nil, nil
		case planErr != nil || attempt == maxStartAttempts:
			return in, &next, planErr
		}
		if target, _, err := c.store.LoadTarget(ctx); err != nil || !target.Planning {
			return in, &next, err
		}
		planErr = c.unlessRecovering(c.RunPlanner)(planCtx)
	}
}

// requireStarted returns a conflict if ref names a module whose next rollout cannot start
// yet. The verb would otherwise apply to the previous one.
func (s session) requireStarted(ctx context.Context, verb, ref string) error {
	_, unstarted, err := s.startNextRollout(ctx, ref)
	if err != nil || unstarted == nil {
		return err
	}
	return api.Problemf(api.CodeConflict, "cannot %s the %s: it has not started; muster plan shows why, and muster module set-desired selects another version", verb, unstarted.Title())
}

func (s session) Rollout(ctx context.Context, ref string) (d api.RolloutDetail, err error) {
	in, unstarted, err := s.startNextRollout(ctx, ref)
	if err != nil {
		return d, err
	}
	if unstarted != nil {
		d = planner.DescribeRollout(in, *unstarted)
		d.Reason, d.Total = cmp.Or(d.Reason, "it has not started"), len(d.Placements)
	} else if d, err = s.describeStarted(ctx, ref); err != nil {
		return d, err
	}
	target, _, err := s.store.LoadTarget(ctx)
	if !target.Planning {
		d.Stopped = target.SetBy + ": " + target.Reason
	}
	return d, err
}

func (s session) describeStarted(ctx context.Context, ref string) (d api.RolloutDetail, err error) {
	r, missing := s.store.LoadRollout(ctx, ref)
	if missing != nil && !api.IsCode(missing, api.CodeNotFound) {
		return d, missing
	}
	in, _, err := s.readInput(ctx, false) // read after r, so that it is at least as new
	if err != nil {
		return d, err
	}
	if missing != nil || r.Module == ref { // r may be from before the module was removed
		if d, found := planner.DescribeUnrecorded(in, ref); found {
			return d, nil
		}
	}
	if missing != nil {
		return d, missing
	}
	return planner.DescribeRollout(in, r), nil
}

func (s session) PauseRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	if err := s.requireStarted(ctx, "pause", ref); err != nil {
		return api.Rollout{}, err
	}
	return s.store.SavePause(ctx, s.now(), s.by, ref, r)
}

func (s session) ResumeRollout(ctx context.Context, ref string, r api.ResumeRolloutRequest) (api.Rollout, error) {
	if err := s.requireStarted(ctx, "resume", ref); err != nil {
		return api.Rollout{}, err
	}
	if !r.Force {
		return s.store.SaveResume(ctx, s.now(), s.by, ref, r)
	}
	rollout, err := s.store.LoadRollout(ctx, ref)
	if err != nil {
		return api.Rollout{}, err
	}
	in, _, err := s.readInput(ctx, false)
	if err != nil {
		return api.Rollout{}, err
	}
	return s.store.SaveResume(ctx, s.now(), s.by, rollout.ID, r, planner.ForcedRolloutImpacts(in, rollout)...)
}

func (s session) UndoRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	if err := s.requireStarted(ctx, "undo", ref); err != nil {
		return api.Rollout{}, err
	}
	return s.store.SaveUndo(ctx, s.now(), s.by, ref, r)
}
