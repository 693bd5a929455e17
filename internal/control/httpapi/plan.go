package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/module"
)

// registerPlanRoutes registers the routes of api.PlanService.
func (a *API) registerPlanRoutes() {
	type subject struct {
		Kind string `path:"kind" maxLength:"64" doc:"machine, node, disk or placement"`
		ID   string `path:"id" maxLength:"64"`
	}
	handleJSON(a, op{method: post, path: "/v1/plan", id: "plan", summary: "Preview the next plan, optionally assuming one change; modifies nothing", actions: anyOf(api.ActPlanRead), limit: module.MaxBytes},
		func(ctx context.Context, s Session, in *body[api.WhatIf]) (api.PlanPreview, error) {
			return s.Plan(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/explain/{kind}/{id}", id: "explain", summary: "Explain the state of a machine, node, disk or placement, what happens next and what it is waiting for", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *subject) (api.Explanation, error) {
			return s.Explain(ctx, api.Subject(in.Kind), in.ID)
		})
}
