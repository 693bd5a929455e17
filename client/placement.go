package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Placements(ctx context.Context, f api.PlacementFilter) (api.Page[api.PlacementRecord], error) {
	return fetch[api.Page[api.PlacementRecord]](ctx, c, get("/v1/placements").withFilter(f))
}

func (c *Client) Placement(ctx context.Context, id string) (api.PlacementDetail, error) {
	return fetch[api.PlacementDetail](ctx, c, get("/v1/placements", id))
}

func (c *Client) MovePlacement(ctx context.Context, id string, r api.MoveRequest) (api.PlacementDetail, error) {
	return fetch[api.PlacementDetail](ctx, c, postOnce(r, "/v1/placements", id, "move"))
}

func (c *Client) FleetHealth(ctx context.Context) (api.FleetHealth, error) {
	return fetch[api.FleetHealth](ctx, c, get("/v1/fleet/health"))
}

func (c *Client) Moves(ctx context.Context, f api.MoveFilter) (api.Page[api.MoveRecord], error) {
	return fetch[api.Page[api.MoveRecord]](ctx, c, get("/v1/moves").withFilter(f))
}

func (c *Client) HookCalls(ctx context.Context, f api.HookFilter) (api.Page[api.HookCall], error) {
	return fetch[api.Page[api.HookCall]](ctx, c, get("/v1/hook-calls").withFilter(f))
}
