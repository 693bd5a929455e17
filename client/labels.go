package client

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/module"
)

func (c *Client) LabelNode(ctx context.Context, nodeID string, l api.LabelChange) (api.Node, error) {
	return fetch[api.Node](ctx, c, patch(l, "/v1/nodes", nodeID, "labels"))
}

func (c *Client) LabelDisk(ctx context.Context, diskID string, l api.LabelChange) (api.NodeDisk, error) {
	return fetch[api.NodeDisk](ctx, c, patch(l, "/v1/disks", diskID, "labels"))
}

func (c *Client) SetReservoir(ctx context.Context, nodeID string, r module.Capacity) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(r, "/v1/nodes", nodeID, "reservoir"))
}

func (c *Client) NoteNode(ctx context.Context, nodeID string, n api.Note) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(n, "/v1/nodes", nodeID, "note"))
}

func (c *Client) NoteMachine(ctx context.Context, machineID string, n api.Note) (api.Machine, error) {
	return fetch[api.Machine](ctx, c, put(n, "/v1/machines", machineID, "note"))
}

func (c *Client) Disks(ctx context.Context) ([]api.NodeDisk, error) {
	return items[api.NodeDisk](ctx, c, get("/v1/disks"))
}
