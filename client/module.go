package client

import (
	"context"

	"muster.internal/api"
)

// AddModule implements [api.ModuleService].
func (c *Client) AddModule(ctx context.Context, n api.AddModuleRequest) (api.ModuleVersion, error) {
	k := newCall(api.OpAddModule).withQuery("store_only", n.StoreOnly).withQuery("confirm", n.Confirm)
	return fetch[api.ModuleVersion](ctx, c, k.withBody(n.Module))
}
