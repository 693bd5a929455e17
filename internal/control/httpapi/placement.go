package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerPlacementRoutes registers the routes for placements, moves and webhook calls.
func (a *API) registerPlacementRoutes() {
	type filter struct {
		Node   string `query:"node" maxLength:"64"`
		Module string `query:"module" maxLength:"64"`
		State  string `query:"state" maxLength:"64" doc:"reserved, placed, moving, removed, lost or any; by default, all that have not ended"`
		After  string `query:"after" maxLength:"64"`
		Limit  int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	handleJSON(a, op{method: get, path: "/v1/placements", id: "list-placements", summary: "List placements", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *filter) (list[api.PlacementRecord], error) {
			ps, err := s.Placements(ctx, api.PlacementFilter{Node: in.Node, Module: in.Module, State: api.PlacementState(in.State), After: in.After, Limit: in.Limit})
			return newPage(ps, in.Limit, func(p api.PlacementRecord) string { return p.ID }, err)
		})
	handleJSON(a, op{method: get, path: "/v1/fleet/health", id: "get-fleet-health", summary: "Get the health of every placement, module and node", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.FleetHealth, error) { return s.FleetHealth(ctx) })
	handleJSON(a, op{method: get, path: "/v1/placements/{id}", id: "get-placement", summary: "Get a placement and its entry in the target", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *idInput) (api.PlacementDetail, error) {
			return s.Placement(ctx, in.ID)
		})
	type moveFilter struct {
		Node       string `query:"node" maxLength:"64" doc:"Return only moves from or to this node"`
		ServerUUID string `query:"server_uuid" maxLength:"64" doc:"Return only moves from or to this machine, even if it is no longer registered"`
		After      string `query:"after" maxLength:"64"`
		Limit      int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	handleJSON(a, op{method: get, path: "/v1/moves", id: "list-moves", summary: "List placement moves and their outcomes", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *moveFilter) (list[api.MoveRecord], error) {
			vs, err := s.Moves(ctx, api.MoveFilter(*in))
			return newPage(vs, in.Limit, func(v api.MoveRecord) string { return v.ID }, err)
		})
	type hookFilter struct {
		State string `query:"state" maxLength:"64" doc:"waiting, done or given_up; by default, all"`
		After string `query:"after" maxLength:"64"`
		Limit int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	handleJSON(a, op{method: get, path: "/v1/hook-calls", id: "list-hook-calls", summary: "List webhook calls for lost placements", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *hookFilter) (list[api.HookCall], error) {
			cs, err := s.HookCalls(ctx, api.HookFilter{State: api.HookState(in.State), After: in.After, Limit: in.Limit})
			return newPage(cs, in.Limit, func(c api.HookCall) string { return c.ID }, err)
		})
}
