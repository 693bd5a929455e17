package client

import (
	"context"
	"strings"

	"muster.internal/api"
)

func (c *Client) AddModule(ctx context.Context, n api.AddModuleRequest) (api.ModuleVersion, error) {
	storeOnly := ""
	if n.StoreOnly {
		storeOnly = "true"
	}
	return fetch[api.ModuleVersion](ctx, c, postOnce(n.Module, "/v1/modules").withQuery(map[string]string{"store_only": storeOnly, "confirm": strings.Join(n.Confirm, ",")}))
}

func (c *Client) Modules(ctx context.Context, f api.ModuleFilter) (api.Page[api.ModuleVersion], error) {
	return fetch[api.Page[api.ModuleVersion]](ctx, c, get("/v1/modules").withFilter(f))
}

func (c *Client) ModuleVersions(ctx context.Context, f api.ModuleVersionFilter) (api.Page[api.ModuleVersion], error) {
	return fetch[api.Page[api.ModuleVersion]](ctx, c, get("/v1/modules", f.Module).withFilter(f))
}

func (c *Client) SetDesiredVersion(ctx context.Context, name string, version int64, confirm ...string) (api.ModuleVersion, error) {
	return fetch[api.ModuleVersion](ctx, c, put(map[string]int64{"version": version}, "/v1/modules", name, "desired").withConfirm(confirm))
}

func (c *Client) RemoveModule(ctx context.Context, name string, confirm ...string) error {
	return c.do(ctx, remove("/v1/modules", name).withConfirm(confirm))
}

func (c *Client) ReleaseData(ctx context.Context, name string, r api.ReleaseDataRequest) (api.ReleasedData, error) {
	return fetch[api.ReleasedData](ctx, c, postOnce(r, "/v1/modules", name, "release-data"))
}

func (k call) withConfirm(modules []string) call {
	return k.withQuery(map[string]string{"confirm": strings.Join(modules, ",")})
}
