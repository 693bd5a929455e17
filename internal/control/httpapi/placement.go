package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerPlacementRoutes registers the routes for placements, moves and hook calls.
func (a *API) registerPlacementRoutes() {
	handleList(a, op{method: get, path: "/v1/placements", id: "list-placements", summary: "List placements", actions: anyOf(api.ActPlanRead)}, Session.Placements)
	handleJSON(a, op{method: get, path: "/v1/fleet/health", id: "get-fleet-health", summary: "Get the health of every placement, module and node", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.FleetHealth, error) { return s.FleetHealth(ctx) })
	handleJSON(a, op{method: get, path: "/v1/placements/{id}", id: "get-placement", summary: "Get a placement and its entry in the target", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *idInput) (api.PlacementDetail, error) {
			return s.Placement(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/placements/{id}/move", id: "move-placement", summary: "Ask for a replica to move to another node, or cancel that", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *idBody[api.MoveRequest]) (api.PlacementDetail, error) {
			return s.MovePlacement(ctx, in.ID, in.Body)
		})
	handleList(a, op{method: get, path: "/v1/moves", id: "list-moves", summary: "List placement moves and their outcomes", actions: anyOf(api.ActPlanRead)}, Session.Moves)
	handleList(a, op{method: get, path: "/v1/hook-calls", id: "list-hook-calls", summary: "List hook calls for lost placements", actions: anyOf(api.ActPlanRead)}, Session.HookCalls)
}
