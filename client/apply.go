package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Apply(ctx context.Context, r api.ApplyRequest) (api.ApplyResult, error) {
	return fetch[api.ApplyResult](ctx, c, postOnce(r, "/v1/configuration"))
}

func (c *Client) Export(ctx context.Context) (api.Configuration, error) {
	return fetch[api.Configuration](ctx, c, get("/v1/configuration"))
}
