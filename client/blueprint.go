package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Blueprints(ctx context.Context, f api.BlueprintFilter) (api.Page[api.BlueprintEntry], error) {
	return fetch[api.Page[api.BlueprintEntry]](ctx, c, get("/v1/blueprints").withFilter(f))
}

func (c *Client) Blueprint(ctx context.Context, ref string) (api.BlueprintDetail, error) {
	return fetch[api.BlueprintDetail](ctx, c, get("/v1/blueprints", ref))
}

func (c *Client) BlueprintDiff(ctx context.Context, from, to string) (api.BlueprintDiff, error) {
	return fetch[api.BlueprintDiff](ctx, c, get("/v1/blueprints", to, "diff").withQuery(map[string]string{"from": from}))
}

func (c *Client) Target(ctx context.Context) (api.BlueprintTarget, error) {
	return fetch[api.BlueprintTarget](ctx, c, get("/v1/target"))
}

func (c *Client) SetTarget(ctx context.Context, n api.SetTargetRequest) (api.BlueprintEntry, error) {
	return fetch[api.BlueprintEntry](ctx, c, put(n, "/v1/target"))
}

func (c *Client) SetPlanning(ctx context.Context, p api.PlanningChange) (api.BlueprintTarget, error) {
	return fetch[api.BlueprintTarget](ctx, c, put(p, "/v1/planning"))
}

func (c *Client) PruneBlueprints(ctx context.Context, p api.BlueprintPrune) (api.BlueprintsPruned, error) {
	return fetch[api.BlueprintsPruned](ctx, c, postOnce(p, "/v1/blueprints/prune"))
}
