package client

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func (c *Client) Declare(ctx context.Context, nodeID string, d resource.Declaration) (api.NodeDeclaration, error) {
	return fetch[api.NodeDeclaration](ctx, c, put(d, "/v1/nodes", nodeID, "declaration"))
}

func (c *Client) Declaration(ctx context.Context, nodeID string) (api.NodeDeclaration, error) {
	return fetch[api.NodeDeclaration](ctx, c, get("/v1/nodes", nodeID, "declaration"))
}

func (c *Client) ResolveConflict(ctx context.Context, nodeID string, r api.ConflictResolution) (api.NodeDeclaration, error) {
	return fetch[api.NodeDeclaration](ctx, c, postOnce(r, "/v1/nodes", nodeID, "resolve"))
}

func (c *Client) NodeBriefing(ctx context.Context, nodeID string) (resource.Briefing, error) {
	return fetch[resource.Briefing](ctx, c, get("/v1/nodes", nodeID, "briefing"))
}

func (c *Client) NodeReport(ctx context.Context, nodeID string) (api.NodeReport, error) {
	return fetch[api.NodeReport](ctx, c, get("/v1/nodes", nodeID, "report"))
}

func (c *Client) NodeOwned(ctx context.Context, nodeID string) (api.NodeOwned, error) {
	return fetch[api.NodeOwned](ctx, c, get("/v1/nodes", nodeID, "owned"))
}

func (c *Client) NodeProfile(ctx context.Context, nodeID string) (api.NodeProfile, error) {
	return fetch[api.NodeProfile](ctx, c, get("/v1/nodes", nodeID, "profile"))
}

func (c *Client) NodeHealth(ctx context.Context, nodeID string) (api.NodeHealth, error) {
	return fetch[api.NodeHealth](ctx, c, get("/v1/nodes", nodeID, "health"))
}
