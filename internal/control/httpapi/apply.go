package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerApplyRoutes registers the routes of api.ApplyService.
func (a *API) registerApplyRoutes() {
	handleJSON(a, op{method: post, path: "/v1/configuration", id: "apply", summary: "Apply modules, the boot policy, node labels and expected machines atomically", actions: anyOf(api.ActPlanChange), limit: api.MaxApplyBytes},
		func(ctx context.Context, s Session, in *body[api.ApplyRequest]) (api.ApplyResult, error) {
			return s.Apply(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/configuration", id: "export", summary: "Get the desired modules, the boot policy, node labels and expected machines", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.Configuration, error) { return s.Export(ctx) })
}
