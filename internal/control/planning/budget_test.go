package planning_test

import (
	"errors"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
)

func TestSetBudget(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, both := t.Context(), []*Fixture{s, secondProcess(t, s)}
		for _, s := range both {
			s.InitialBudget = api.DefaultBudget
		}
		reader := s.Planning.NewFleetReader()
		wantBudget := func(want api.Budget) {
			t.Helper()
			if got := Must[planning.FleetState](t)(reader.Read(ctx, StartTime)).Budget; got != want {
				t.Errorf("the planner's budget is %+v, want %+v", got, want)
			}
		}
		zero, tooMuch, notALabel, negative, tooLong := module.Amount("0"), module.Amount("101%"), "Rack 7", -1, 3601
		for _, c := range []api.BudgetChange{{MaxUnavailable: &zero}, {MaxUnavailable: &tooMuch}, {Domain: &notALabel}, {MinHealthySeconds: &negative}, {MinHealthySeconds: &tooLong}} {
			_, err := s.At(StartTime, Ada).SetBudget(ctx, c)
			WantCode(t, err, api.CodeInvalid)
		}
		wantBudget(api.DefaultBudget)

		// Concurrent operators each change one setting. Repeating that changes nothing.
		want := api.Budget{MaxUnavailable: "2", Domain: "rack"}
		changes := []api.BudgetChange{{MaxUnavailable: &want.MaxUnavailable}, {Domain: &want.Domain}, {MinHealthySeconds: &want.MinHealthySeconds}}
		for range 2 {
			if err := errors.Join(RunConcurrently(len(changes), func(i int) error {
				_, err := both[i%2].At(StartTime, Ada).SetBudget(ctx, changes[i])
				return err
			})...); err != nil {
				t.Fatal(err)
			}
			wantBudget(want)
			if n := CountAuditEntries(t, s, "budget/fleet", planning.ActionSetBudget); n != len(changes) {
				t.Errorf("%d audit entries, want %d", n, len(changes))
			}
		}
	})
}
