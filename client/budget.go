package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Budget(ctx context.Context) (api.BudgetStatus, error) {
	return fetch[api.BudgetStatus](ctx, c, get("/v1/budget"))
}

func (c *Client) SetBudget(ctx context.Context, change api.BudgetChange) (api.Budget, error) {
	return fetch[api.Budget](ctx, c, patch(change, "/v1/budget"))
}
