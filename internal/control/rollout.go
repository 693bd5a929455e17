package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

func (s session) Rollouts(ctx context.Context, f api.RolloutFilter) ([]api.Rollout, error) {
	return s.store.Rollouts(ctx, f)
}

func (s session) Rollout(ctx context.Context, ref string) (api.RolloutDetail, error) {
	r, err := s.store.Rollout(ctx, ref)
	if err != nil {
		return api.RolloutDetail{}, err
	}
	in, _, err := s.previewInput(ctx, api.WhatIf{})
	if err != nil {
		return api.RolloutDetail{}, err
	}
	d := planner.DescribeRollout(in, r)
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
