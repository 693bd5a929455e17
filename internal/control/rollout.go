package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

func (s session) Rollouts(ctx context.Context, f api.RolloutFilter) ([]api.Rollout, error) {
	return s.store.Rollouts(ctx, f)
}

func (s session) Rollout(ctx context.Context, ref string) (d api.RolloutDetail, err error) {
	r, missing := s.store.Rollout(ctx, ref)
	if missing != nil && !api.IsCode(missing, api.CodeNotFound) {
		return d, missing
	}
	in, _, err := s.previewInput(ctx, api.WhatIf{})
	if err != nil {
		return d, err
	}
	if missing == nil {
		d = planner.DescribeRollout(in, r)
	} else if unrecorded, found := planner.DescribeUnrecorded(in, ref); found {
		d = unrecorded
	} else {
		return d, missing
	}
	target, _, err := s.store.Target(ctx)
	if !target.Planning {
		d.Stopped = target.SetBy + ": " + target.Reason
	}
	return d, err
}

func (s session) PauseRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return s.store.PauseRollout(ctx, s.now(), s.by, ref, r)
}

func (s session) ResumeRollout(ctx context.Context, ref string, r api.ResumeRolloutRequest) (api.Rollout, error) {
	return s.store.ResumeRollout(ctx, s.now(), s.by, ref, r)
}

func (s session) UndoRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return s.store.UndoRollout(ctx, s.now(), s.by, ref, r)
}
