package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) FleetStatus(ctx context.Context, f api.StatusFilter) (api.FleetStatus, error) {
	return fetch[api.FleetStatus](ctx, c, get("/v1/status").withQuery(map[string]string{"all": trueOrEmpty(f.All)}))
}

func (c *Client) MachineViews(ctx context.Context, f api.MachineViewFilter) (api.MachineViewPage, error) {
	k := get("/v1/machine-views").withQuery(map[string]string{
		"status": string(f.Status), "selector": f.Selector, "needs_attention": trueOrEmpty(f.NeedsAttention),
		"sort": string(f.Sort), "descending": trueOrEmpty(f.Descending), "after": f.After, "limit": formatInt(f.Limit)})
	if f.Search != "" {
		k.query.Set("search", f.Search) // withQuery would drop a search for "0"
	}
	return fetch[api.MachineViewPage](ctx, c, k)
}

func (c *Client) MachineView(ctx context.Context, ref string) (api.MachineDetail, error) {
	return fetch[api.MachineDetail](ctx, c, get("/v1/machine-views", ref))
}

// trueOrEmpty formats a query parameter that is false by default.
func trueOrEmpty(b bool) string {
	if b {
		return "true"
	}
	return ""
}
