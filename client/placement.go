package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Placements(ctx context.Context, f api.PlacementFilter) ([]api.PlacementRecord, error) {
	return fetchList[api.PlacementRecord](ctx, c, get("/v1/placements").withQuery(map[string]string{
		"node": f.Node, "module": f.Module, "state": string(f.State), "after": f.After, "limit": formatInt(f.Limit)}))
}

func (c *Client) Placement(ctx context.Context, id string) (api.PlacementDetail, error) {
	return fetch[api.PlacementDetail](ctx, c, get("/v1/placements", id))
}

func (c *Client) FleetHealth(ctx context.Context) (api.FleetHealth, error) {
	return fetch[api.FleetHealth](ctx, c, get("/v1/fleet/health"))
}

func (c *Client) Moves(ctx context.Context, f api.MoveFilter) ([]api.MoveRecord, error) {
	return fetchList[api.MoveRecord](ctx, c, get("/v1/moves").withQuery(map[string]string{
		"node": f.Node, "server_uuid": f.ServerUUID, "after": f.After, "limit": formatInt(f.Limit)}))
}

func (c *Client) HookCalls(ctx context.Context, f api.HookFilter) ([]api.HookCall, error) {
	return fetchList[api.HookCall](ctx, c, get("/v1/hook-calls").withQuery(map[string]string{"state": string(f.State), "after": f.After, "limit": formatInt(f.Limit)}))
}
