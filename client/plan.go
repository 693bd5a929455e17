package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Plan(ctx context.Context, w api.WhatIf) (api.PlanPreview, error) {
	return fetch[api.PlanPreview](ctx, c, post(w, "/v1/plan"))
}

func (c *Client) Explain(ctx context.Context, kind api.Subject, id string) (api.Explanation, error) {
	return fetch[api.Explanation](ctx, c, get("/v1/explain", string(kind), id))
}
