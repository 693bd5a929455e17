package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerBlueprintRoutes registers the routes of api.BlueprintService.
func (a *API) registerBlueprintRoutes() {
	type ref struct {
		Ref string `path:"ref" maxLength:"64" doc:"Blueprint number, ID, or target"`
	}
	type pair struct {
		Ref  string `path:"ref" maxLength:"64" doc:"Blueprint number, ID, or target"`
		From string `query:"from" maxLength:"64" doc:"Blueprint number, ID, or target; by default, the parent"`
	}
	handleList(a, op{method: get, path: "/v1/blueprints", id: "list-blueprints", summary: "List current and former target blueprints, newest first", actions: anyOf(api.ActPlanRead)}, Session.Blueprints)
	handleJSON(a, op{method: get, path: "/v1/blueprints/{ref}", id: "get-blueprint", summary: "Get a blueprint and its plan report", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *ref) (api.BlueprintDetail, error) {
			return s.Blueprint(ctx, in.Ref)
		})
	handleJSON(a, op{method: get, path: "/v1/blueprints/{ref}/diff", id: "diff-blueprint", summary: "Compare two blueprints", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *pair) (api.BlueprintDiff, error) {
			return s.BlueprintDiff(ctx, in.From, in.Ref)
		})
	handleJSON(a, op{method: post, path: "/v1/blueprints/prune", id: "prune-blueprints", dryRun: true, summary: "Delete old blueprints; the target is always kept", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.BlueprintPrune]) (api.BlueprintsPruned, error) {
			return s.PruneBlueprints(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/target", id: "get-target", summary: "Get the target blueprint and whether planning is enabled", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.BlueprintTarget, error) { return s.Target(ctx) })
	handleJSON(a, op{method: put, path: "/v1/target", id: "set-target", dryRun: true, summary: "Restore an older blueprint as the target; planning must be stopped", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.SetTargetRequest]) (api.BlueprintEntry, error) {
			return s.SetTarget(ctx, in.Body)
		})
	handleJSON(a, op{method: put, path: "/v1/planning", id: "set-planning", summary: "Enable planning, or stop it with a reason", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.PlanningChange]) (api.BlueprintTarget, error) {
			return s.SetPlanning(ctx, in.Body)
		})
}
