package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Version(ctx context.Context) (api.Version, error) {
	return fetch[api.Version](ctx, c, get("/v1/version"))
}
