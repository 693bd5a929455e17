package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) NodeEndpoints(ctx context.Context, selector string) ([]api.NodeEndpoint, error) {
	return fetchList[api.NodeEndpoint](ctx, c, get("/v1/node-endpoints").withQuery(map[string]string{"selector": selector}))
}
