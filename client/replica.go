package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Replicas(ctx context.Context) ([]api.Replica, error) {
	return fetchList[api.Replica](ctx, c, get("/v1/replicas"))
}
