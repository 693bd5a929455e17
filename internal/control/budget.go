package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

func (s session) Budget(ctx context.Context) (api.BudgetStatus, error) {
	in, _, err := s.readInput(ctx, true)
	if err != nil {
		return api.BudgetStatus{}, err
	}
	return planner.DescribeBudget(in), nil
}

func (s session) SetBudget(ctx context.Context, c api.BudgetChange) (api.Budget, error) {
	return s.store.SetBudget(ctx, s.now(), s.by, c)
}
