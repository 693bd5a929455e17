package client

import (
	"context"
	"net/http"

	"muster.internal/api"
)

func (c *Client) BootPolicy(ctx context.Context) (api.BootPolicy, error) {
	return fetch[api.BootPolicy](ctx, c, get("/v1/boot-policy"))
}

func (c *Client) SetBootPolicy(ctx context.Context, p api.BootPolicy) (api.BootPolicy, error) {
	return fetch[api.BootPolicy](ctx, c, call{method: http.MethodPut, path: "/v1/boot-policy", in: p})
}

func (c *Client) NetworkUsage(ctx context.Context) ([]api.NetworkUsage, error) {
	return fetchList[api.NetworkUsage](ctx, c, get("/v1/boot-networks"))
}

func (c *Client) DiscoveryQuotas(ctx context.Context) ([]api.DiscoveryQuota, error) {
	return fetchList[api.DiscoveryQuota](ctx, c, get("/v1/discovery-quotas"))
}
