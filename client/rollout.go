package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Rollouts(ctx context.Context, f api.RolloutFilter) ([]api.Rollout, error) {
	active := ""
	if f.Active {
		active = "true"
	}
	return fetchList[api.Rollout](ctx, c, get("/v1/rollouts").withQuery(map[string]string{"module": f.Module, "active": active, "limit": formatInt(f.Limit)}))
}

func (c *Client) Rollout(ctx context.Context, ref string) (api.RolloutDetail, error) {
	return fetch[api.RolloutDetail](ctx, c, get("/v1/rollouts", ref))
}

func (c *Client) PauseRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return fetch[api.Rollout](ctx, c, post(r, "/v1/rollouts", ref, "pause"))
}

func (c *Client) ResumeRollout(ctx context.Context, ref string, r api.ResumeRolloutRequest) (api.Rollout, error) {
	return fetch[api.Rollout](ctx, c, post(r, "/v1/rollouts", ref, "resume"))
}

func (c *Client) UndoRollout(ctx context.Context, ref string, r api.RolloutRequest) (api.Rollout, error) {
	return fetch[api.Rollout](ctx, c, post(r, "/v1/rollouts", ref, "undo"))
}
