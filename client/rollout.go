package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Rollouts(ctx context.Context, f api.RolloutFilter) (api.Page[api.Rollout], error) {
	return fetch[api.Page[api.Rollout]](ctx, c, get("/v1/rollouts").withFilter(f))
}

func (c *Client) Rollout(ctx context.Context, ref string) (api.RolloutDetail, error) {
	return fetch[api.RolloutDetail](ctx, c, get("/v1/rollouts", ref))
}

func (c *Client) PauseRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return fetch[api.Rollout](ctx, c, postOnce(r, "/v1/rollouts", ref, "pause"))
}

func (c *Client) ResumeRollout(ctx context.Context, ref string, r api.ResumeRolloutRequest) (api.Rollout, error) {
	return fetch[api.Rollout](ctx, c, postOnce(r, "/v1/rollouts", ref, "resume"))
}

func (c *Client) UndoRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return fetch[api.Rollout](ctx, c, postOnce(r, "/v1/rollouts", ref, "undo"))
}
