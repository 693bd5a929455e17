package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) AddModule(ctx context.Context, n api.AddModuleRequest) (api.ModuleVersion, error) {
	unwanted := ""
	if n.StoreOnly {
		unwanted = "true"
	}
	return fetch[api.ModuleVersion](ctx, c, post(n.Module, "/v1/modules").with(map[string]string{"unwanted": unwanted}))
}

func (c *Client) Modules(ctx context.Context) ([]api.ModuleVersion, error) {
	return items[api.ModuleVersion](ctx, c, get("/v1/modules"))
}

func (c *Client) Module(ctx context.Context, name string) ([]api.ModuleVersion, error) {
	return items[api.ModuleVersion](ctx, c, get("/v1/modules", name))
}

func (c *Client) SetDesiredVersion(ctx context.Context, name string, version int64) (api.ModuleVersion, error) {
	return fetch[api.ModuleVersion](ctx, c, put(map[string]int64{"version": version}, "/v1/modules", name, "wanted"))
}

func (c *Client) RemoveModule(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/modules", name))
}

func (c *Client) Blueprints(ctx context.Context, before int64, limit int) ([]api.BlueprintEntry, error) {
	return items[api.BlueprintEntry](ctx, c, get("/v1/blueprints").with(map[string]string{"before": number(before), "limit": number(limit)}))
}

func (c *Client) Blueprint(ctx context.Context, ref string) (api.BlueprintDetail, error) {
	return fetch[api.BlueprintDetail](ctx, c, get("/v1/blueprints", ref))
}

func (c *Client) BlueprintDiff(ctx context.Context, from, to string) (api.BlueprintDiff, error) {
	return fetch[api.BlueprintDiff](ctx, c, get("/v1/blueprints", to, "diff").with(map[string]string{"from": from}))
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
	return fetch[api.BlueprintsPruned](ctx, c, post(p, "/v1/blueprints/prune"))
}

func (c *Client) Placements(ctx context.Context, f api.PlacementFilter) ([]api.PlacementRecord, error) {
	return items[api.PlacementRecord](ctx, c, get("/v1/placements").with(map[string]string{
		"node": f.Node, "module": f.Module, "state": string(f.State), "after": f.After, "limit": number(f.Limit)}))
}

func (c *Client) Placement(ctx context.Context, id string) (api.PlacementDetail, error) {
	return fetch[api.PlacementDetail](ctx, c, get("/v1/placements", id))
}

func (c *Client) HookCalls(ctx context.Context, f api.HookFilter) ([]api.HookCall, error) {
	return items[api.HookCall](ctx, c, get("/v1/hook-calls").with(map[string]string{"state": string(f.State), "after": f.After, "limit": number(f.Limit)}))
}

func (c *Client) HandOver(ctx context.Context, nodeID string) (api.Node, error) {
	return fetch[api.Node](ctx, c, post(nil, "/v1/nodes", nodeID, "hand-over"))
}

func (c *Client) Plan(ctx context.Context, w api.WhatIf) (api.PlanPreview, error) {
	return fetch[api.PlanPreview](ctx, c, post(w, "/v1/plan"))
}

func (c *Client) Explain(ctx context.Context, kind api.Subject, id string) (api.Explanation, error) {
	return fetch[api.Explanation](ctx, c, get("/v1/explain", string(kind), id))
}
