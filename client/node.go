package client

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/module"
)

func (c *Client) Nodes(ctx context.Context, f api.NodeFilter) (api.Page[api.Node], error) {
	return fetch[api.Page[api.Node]](ctx, c, get("/v1/nodes").withFilter(f))
}

func (c *Client) Node(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, get("/v1/nodes", nodeID))
}

func (c *Client) TransitionNode(ctx context.Context, nodeID string, e api.Event) (api.Node, error) {
	return fetch[api.Node](ctx, c, postOnce(nil, "/v1/nodes", nodeID, eventSegment(e)))
}

func (c *Client) DrainNode(ctx context.Context, nodeID string, o api.Override) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(o, "/v1/nodes", nodeID, "drain"))
}

func (c *Client) RebootNodes(ctx context.Context, r api.RebootRequest) (api.Rollout, error) {
	return fetch[api.Rollout](ctx, c, postOnce(r, "/v1/reboots"))
}

func (c *Client) ForceReboot(ctx context.Context, r api.ForceRebootRequest) (api.RebootImpact, error) {
	return fetch[api.RebootImpact](ctx, c, postOnce(r, "/v1/forced-reboots"))
}

func (c *Client) RemoveNode(ctx context.Context, nodeID string, r api.RemoveNodeRequest) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(r, "/v1/nodes", nodeID, "removal"))
}

func (c *Client) ExpungeNode(ctx context.Context, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, postOnce(x, "/v1/nodes", nodeID, "expunge"))
}

func (c *Client) AcknowledgeForeign(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, postOnce(nil, "/v1/nodes", nodeID, "acknowledge-foreign"))
}

func (c *Client) LabelNode(ctx context.Context, nodeID string, l api.LabelChange) (api.Node, error) {
	return fetch[api.Node](ctx, c, patch(l, "/v1/nodes", nodeID, "labels"))
}

func (c *Client) SetReservoir(ctx context.Context, nodeID string, r module.Capacity) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(r, "/v1/nodes", nodeID, "reservoir"))
}

func (c *Client) RenameNode(ctx context.Context, nodeID string, r api.RenameRequest) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(r, "/v1/nodes", nodeID, "hostname"))
}

func (c *Client) NoteNode(ctx context.Context, nodeID string, n api.Note) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(n, "/v1/nodes", nodeID, "note"))
}

func (c *Client) SendCommand(ctx context.Context, nodeID string, kind api.CommandKind) (api.NodeCommand, error) {
	return fetch[api.NodeCommand](ctx, c, postOnce(map[string]api.CommandKind{"kind": kind}, "/v1/nodes", nodeID, "commands"))
}

func (c *Client) LabelNodes(ctx context.Context, l api.BulkLabelChange) ([]api.Node, error) {
	return fetchList[api.Node](ctx, c, patch(l, "/v1/node-labels"))
}
