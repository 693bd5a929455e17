package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) SetRootPassword(ctx context.Context, serverUUID string, p api.RootPassword) (api.RootPasswordSet, error) {
	return fetch[api.RootPasswordSet](ctx, c, put(p, "/v1/registrations", serverUUID, "root-password"))
}

func (c *Client) ClearRootPassword(ctx context.Context, serverUUID string) error {
	return c.do(ctx, remove("/v1/registrations", serverUUID, "root-password"))
}
