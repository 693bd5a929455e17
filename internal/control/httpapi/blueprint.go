package httpapi

import (
	"context"
	"strconv"

	"muster.internal/api"
)

// registerBlueprintRoutes registers the routes for blueprints and the target.
func (a *API) registerBlueprintRoutes() {
	type before struct {
		Before int64 `query:"before" minimum:"0" doc:"a number: those before it"`
		Limit  int   `query:"limit" minimum:"0" maximum:"1000"`
	}
	type ref struct {
		Ref string `path:"ref" maxLength:"64" doc:"a number, an id, or target"`
	}
	type pair struct {
		Ref  string `path:"ref" maxLength:"64" doc:"a number, an id, or target"`
		From string `query:"from" maxLength:"64" doc:"a number, an id, or target; absent: the parent"`
	}
	add(a, op{method: get, path: "/v1/blueprints", id: "list-blueprints", summary: "List the blueprints that were the target, the newest first", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *before) (list[api.BlueprintEntry], error) {
			bs, err := s.Blueprints(ctx, in.Before, in.Limit)
			return paged(bs, in.Limit, func(b api.BlueprintEntry) string { return strconv.FormatInt(b.Number, 10) }, err)
		})
	add(a, op{method: get, path: "/v1/blueprints/{ref}", id: "get-blueprint", summary: "Show a blueprint, and the report of its plan", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *ref) (api.BlueprintDetail, error) {
			return s.Blueprint(ctx, in.Ref)
		})
	add(a, op{method: get, path: "/v1/blueprints/{ref}/diff", id: "diff-blueprint", summary: "Show what differs between two blueprints", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *pair) (api.BlueprintDiff, error) {
			return s.BlueprintDiff(ctx, in.From, in.Ref)
		})
	add(a, op{method: post, path: "/v1/blueprints/prune", id: "prune-blueprints", summary: "Forget old blueprints; the target always stays", acts: may(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.BlueprintPrune]) (api.BlueprintsPruned, error) {
			return s.PruneBlueprints(ctx, in.Body)
		})
	add(a, op{method: get, path: "/v1/target", id: "get-target", summary: "Show which blueprint is to be made true, and whether there is planning", acts: may(api.ActPlanRead)},
		func(ctx context.Context, s Session, _ *nothing) (api.BlueprintTarget, error) { return s.Target(ctx) })
	add(a, op{method: put, path: "/v1/target", id: "set-target", summary: "Make what an older blueprint says the target again, while planning is stopped", acts: may(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.SetTargetRequest]) (api.BlueprintEntry, error) {
			return s.SetTarget(ctx, in.Body)
		})
	add(a, op{method: put, path: "/v1/planning", id: "set-planning", summary: "Allow planning, or stop it for a reason", acts: may(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.PlanningChange]) (api.BlueprintTarget, error) {
			return s.SetPlanning(ctx, in.Body)
		})
}
