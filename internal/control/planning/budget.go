package planning

import (
	"context"
	"encoding/json"
	"reflect"
	"slices"
	"time"
	_ "time/tzdata" // musterd may run where the system has no time zones

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

var (
	getBudgetQuery = db.Define("budget/get", `SELECT document FROM budget WHERE id = 1`)
	setBudgetQuery = db.Define("budget/set", `
INSERT INTO budget (id, document, patch_due_from) VALUES (1, $1, $2)
ON CONFLICT (id) DO UPDATE SET document = $1, patch_due_from = $2`)
)

// ActionSetBudget is the audit action for a change of the disruption budget.
const ActionSetBudget = "set_budget"

// FindBudget returns the disruption budget.
func (s *Service) FindBudget(from db.Querier) (api.Budget, error) {
	return findBudgetOr(from, s.InitialBudget)
}

// findBudgetOr returns the stored budget, or the given initial budget if none is stored.
func findBudgetOr(from db.Querier, initial api.Budget) (b api.Budget, err error) {
	var document string
	found, err := from.Get(getBudgetQuery, nil, &document)
	if err != nil {
		return initial, err
	}
	if !found {
		return initial, nil
	}
	err = json.Unmarshal([]byte(document), &b)
	return b, err
}

// SetBudget applies c to the disruption budget and returns the result. A lower budget
// does not interrupt changes that have already started.
func (op Operations) SetBudget(ctx context.Context, c api.BudgetChange) (b api.Budget, err error) {
	err = op.Write(ctx, "setting the disruption budget", op.Now(), op.by, func(t *store.Tx) error {
		var patch *api.RecurringPatch
		if b, patch, err = op.ChangeBudget(t, c); err != nil {
			return err
		}
		if patch == nil || c.Confirm {
			return nil
		}
		// Record the updates that the caller has not confirmed, so that a dry run can show their impact.
		turns := recurringTurns(patch)
		turns.Order = b.PatchOrder
		turns.Window = new(windowStatus(b.Windows, t.Now))
		core.Assume(ctx, turns)
		return api.UnconfirmedPatch(*patch)
	})
	return b, err
}

// ChangeBudget applies c to the disruption budget in t, and returns the result. If patch is not nil, the change
// starts that recurring patch, and the caller must fail t unless the operator has confirmed it. c.Confirm is ignored.
func (s *Service) ChangeBudget(t *store.Tx, c api.BudgetChange) (b api.Budget, patch *api.RecurringPatch, err error) {
	prev, err := s.FindBudget(t)
	if err != nil {
		return b, nil, err
	}
	b = c.Apply(prev)
	if err := b.Validate(); err != nil {
		return b, nil, err
	}
	if reflect.DeepEqual(b, prev) {
		return b, nil, nil
	}
	for _, w := range b.Windows {
		if _, err := time.LoadLocation(w.TimeZone); err != nil {
			return b, nil, api.Invalid("windows", "%.70q is not a time zone; use an IANA name, such as Europe/Berlin or UTC", w.TimeZone)
		}
	}
	t.ShowChange(api.ObjectBudget, "", budgetForDiff(prev), budgetForDiff(b))
	if b.PatchSelector != prev.PatchSelector || !slices.Equal(b.PatchOrder, prev.PatchOrder) {
		if err := checkPatchOrder(t, b); err != nil {
			return b, nil, err
		}
	}
	if !slices.Equal(b.PatchOrder, prev.PatchOrder) {
		if err := checkExclusions(t, b.PatchOrder); err != nil {
			return b, nil, err
		}
	}
	dueFrom, patch, err := s.reschedulePatch(t, b)
	if err != nil {
		return b, nil, err
	}
	document, err := json.Marshal(b)
	if err != nil {
		return b, nil, err
	}
	if _, err := t.Exec(setBudgetQuery, string(document), dueFrom); err != nil {
		return b, nil, err
	}
	_, err = t.Audit(ActionSetBudget, "budget/fleet", db.Detail{"from": prev, "to": b})
	return b, patch, err
}

// budgetForDiff returns b with its maintenance windows as one text, in the form in which an operator writes them.
func budgetForDiff(b api.Budget) any {
	return struct {
		api.Budget
		Windows string `json:"windows,omitempty"`
	}{b, b.Windows.String()}
}

// Budget returns the disruption budget with its current use. If the recurring package update was missed
// in the last maintenance window, the result reports that too.
func (s *Service) Budget(ctx context.Context) (api.BudgetStatus, error) {
	in, _, err := s.ReadInput(ctx, true)
	if err != nil {
		return api.BudgetStatus{}, err
	}
	status := planner.DescribeBudget(in)
	status.MissedPatch, err = s.MissedPatch(ctx, s.Now())
	return status, err
}

// windowStatus returns whether one of the maintenance windows is open at the given time, and when a window last
// opened and next opens. If there are no windows, the status is not Closed.
func windowStatus(windows []api.MaintenanceWindow, now time.Time) (s api.WindowStatus) {
	s.Closed = len(windows) > 0
	for _, w := range windows {
		zone, err := time.LoadLocation(w.TimeZone)
		if err != nil {
			// The replica that stored the window knew a time zone that this replica does not. Here the
			// window counts as closed.
			continue
		}
		last, next := w.Openings(zone, now)
		if end := last.Add(w.Length()); end.After(now) && end.After(s.ClosesAt) {
			s.Closed, s.ClosesAt = false, end
		}
		if last.After(s.OpenedAt) {
			s.OpenedAt = last
		}
		if s.OpensAt.IsZero() || next.Before(s.OpensAt) {
			s.OpensAt = next
		}
	}
	return s
}
