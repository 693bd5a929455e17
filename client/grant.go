package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) AddProvider(ctx context.Context, n api.AddProviderRequest) (api.Provider, error) {
	return fetch[api.Provider](ctx, c, postOnce(n, "/v1/providers"))
}

func (c *Client) Providers(ctx context.Context) ([]api.Provider, error) {
	return fetch[[]api.Provider](ctx, c, get("/v1/providers"))
}

func (c *Client) SetProviderRoles(ctx context.Context, name string, r api.ProviderRoles) (api.Provider, error) {
	return fetch[api.Provider](ctx, c, put(r, "/v1/providers", name, "roles"))
}

func (c *Client) RemoveProvider(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/providers", name))
}

func (c *Client) GrantNode(ctx context.Context, nodeID string, n api.CreateGrantRequest) (api.Grant, error) {
	return fetch[api.Grant](ctx, c, postOnce(n, "/v1/nodes", nodeID, "grants"))
}

func (c *Client) NodeGrants(ctx context.Context, nodeID string) ([]api.Grant, error) {
	return fetch[[]api.Grant](ctx, c, get("/v1/nodes", nodeID, "grants"))
}

func (c *Client) RevokeGrant(ctx context.Context, nodeID, provider string, confirm ...string) (api.Grant, error) {
	return fetch[api.Grant](ctx, c, remove("/v1/nodes", nodeID, "grants", provider).withConfirm(confirm))
}
