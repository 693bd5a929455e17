package planning

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

var (
	getBudgetQuery = db.Define("budget/get", `SELECT max_unavailable, domain_label, min_healthy_seconds FROM budget WHERE id = 1`)
	// The update applies only if the row still has the values that were read.
	setBudgetQuery = db.Define("budget/set", `
INSERT INTO budget (id, max_unavailable, domain_label, min_healthy_seconds) VALUES (1, $1, $2, $3)
ON CONFLICT (id) DO UPDATE SET max_unavailable = $1, domain_label = $2, min_healthy_seconds = $3
WHERE budget.max_unavailable = $4 AND budget.domain_label = $5 AND budget.min_healthy_seconds = $6`)
)

// ActionSetBudget is the audit action for a change of the disruption budget.
const ActionSetBudget = "set_budget"

func (s *Service) findBudget(from db.Querier) (api.Budget, error) {
	b := s.InitialBudget
	_, err := from.Get(getBudgetQuery, nil, &b.MaxUnavailable, &b.Domain, &b.MinHealthySeconds)
	return b, err
}

// SetBudget applies c to the disruption budget and returns the result. A lower budget
// does not interrupt changes that have already started.
func (op Operations) SetBudget(ctx context.Context, c api.BudgetChange) (b api.Budget, err error) {
	err = op.Write(ctx, "setting the disruption budget", op.Now(), op.by, func(t *store.Tx) error {
		prev, err := op.findBudget(t)
		if err != nil {
			return err
		}
		b = c.Apply(prev)
		if err := b.Validate(); err != nil || b == prev {
			return err
		}
		if err := t.UpdateOne(setBudgetQuery, string(b.MaxUnavailable), b.Domain, int64(b.MinHealthySeconds), string(prev.MaxUnavailable), prev.Domain, int64(prev.MinHealthySeconds)); err != nil {
			return err
		}
		_, err = t.Audit(ActionSetBudget, "budget/fleet", db.Detail{"from": prev, "to": b})
		return err
	})
	return b, err
}

func (s *Service) Budget(ctx context.Context) (api.BudgetStatus, error) {
	in, _, err := s.ReadInput(ctx, true)
	if err != nil {
		return api.BudgetStatus{}, err
	}
	return planner.DescribeBudget(in), nil
}
