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
		State  string `query:"state" maxLength:"64" doc:"reserved, placed, moving, removed, lost or any; absent: those that have not ended"`
		After  string `query:"after" maxLength:"64"`
		Limit  int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	add(a, op{method: get, path: "/v1/placements", id: "list-placements", summary: "List placements", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *filter) (list[api.PlacementRecord], error) {
			ps, err := s.Placements(ctx, api.PlacementFilter{Node: in.Node, Module: in.Module, State: api.PlacementState(in.State), After: in.After, Limit: in.Limit})
			return paged(ps, in.Limit, func(p api.PlacementRecord) string { return p.ID }, err)
		})
	add(a, op{method: get, path: "/v1/placements/{id}", id: "get-placement", summary: "Show a placement, and what the target says of it", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *id) (api.PlacementDetail, error) {
			return s.Placement(ctx, in.ID)
		})
	type moveFilter struct {
		Node       string `query:"node" maxLength:"64" doc:"only from or to this node"`
		ServerUUID string `query:"server_uuid" maxLength:"64" doc:"only from or to this machine, registered or not"`
		After      string `query:"after" maxLength:"64"`
		Limit      int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	add(a, op{method: get, path: "/v1/moves", id: "list-moves", summary: "List moves of placements, and how they ended", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *moveFilter) (list[api.MoveRecord], error) {
			vs, err := s.Moves(ctx, api.MoveFilter(*in))
			return paged(vs, in.Limit, func(v api.MoveRecord) string { return v.ID }, err)
		})
	type hookFilter struct {
		State string `query:"state" maxLength:"64" doc:"waiting, done or given_up; absent: any"`
		After string `query:"after" maxLength:"64"`
		Limit int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	add(a, op{method: get, path: "/v1/hook-calls", id: "list-hook-calls", summary: "List the calls of webhooks for placements that were lost", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *hookFilter) (list[api.HookCall], error) {
			cs, err := s.HookCalls(ctx, api.HookFilter{State: api.HookState(in.State), After: in.After, Limit: in.Limit})
			return paged(cs, in.Limit, func(c api.HookCall) string { return c.ID }, err)
		})
}
