package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Budget(ctx context.Context) (api.BudgetStatus, error) {
	in, _, err := s.previewInput(ctx, api.WhatIf{})
	return api.BudgetStatus{Budget: in.Budget}, err
}

func (s session) SetBudget(ctx context.Context, c api.BudgetChange) (api.Budget, error) {
	return s.store.SetBudget(ctx, s.now(), s.by, c)
}
