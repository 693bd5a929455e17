package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) FenceNode(ctx context.Context, nodeID string, r api.FenceRequest) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, postOnce(r, "/v1/nodes", nodeID, "fence"))
}

func (c *Client) ConfirmStopped(ctx context.Context, s api.StopConfirmation) (api.StopReceipt, error) {
	return fetch[api.StopReceipt](ctx, c, post(s, "/v1/agent/stopped"))
}
