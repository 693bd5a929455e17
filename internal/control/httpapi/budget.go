package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerBudgetRoutes registers the routes of api.BudgetService.
func (a *API) registerBudgetRoutes() {
	handleJSON(a, op{method: get, path: "/v1/budget", id: "get-budget", summary: "Get the disruption budget and its current use", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.BudgetStatus, error) { return s.Budget(ctx) })
	handleJSON(a, op{method: patch, path: "/v1/budget", id: "set-budget", summary: "Change settings of the disruption budget", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.BudgetChange]) (api.Budget, error) {
			return s.SetBudget(ctx, in.Body)
		})
}
