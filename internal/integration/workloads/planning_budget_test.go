package workloads_test

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
)

func TestSetBudget(t *testing.T) {
	ForEachEngineWithReplicas(t, func(t *testing.T, s *Fixture) {
		ctx, both := t.Context(), []*Fixture{s, s.OtherReplica(t)}
		for _, s := range both {
			s.InitialBudget = api.DefaultBudget
		}
		reader := s.Planning.NewFleetReader()
		wantBudget := func(want api.Budget) {
			t.Helper()
			if got := Must[planning.FleetState](t)(reader.Read(ctx, StartTime)).Budget; !reflect.DeepEqual(got, want) {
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

func TestMaintenanceWindowStatus(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		set := func(text string) error {
			windows := Must[api.MaintenanceWindows](t)(api.ParseMaintenanceWindows(text))
			_, err := s.At(StartTime, Ada).SetBudget(t.Context(), api.BudgetChange{Windows: &windows})
			return err
		}
		WantCode(t, set("sat 02:00 1h Europe/Atlantis"), api.CodeInvalid)
		if err := set("fri 23:00 3h Europe/Berlin; sat 00:30 1h UTC"); err != nil {
			t.Fatal(err)
		}
		reader := s.Planning.NewFleetReader()
		state := Must[planning.FleetState](t)(reader.Read(t.Context(), StartTime))
		saturday := time.Date(2027, 1, 2, 0, 0, 0, 0, time.UTC)
		for after, want := range map[time.Duration]string{
			-3 * time.Hour:   "closed until Fri 2027-01-01 23:00 +01:00",
			0:                "open", // past midnight
			70 * time.Minute: "open", // only the second
			90 * time.Minute: "closed until Fri 2027-01-08 23:00 +01:00",
		} {
			if got := reader.BuildInput(state, nil, saturday.Add(after)).Window.String(); got != want {
				t.Errorf("%v after midnight: %s, want %s", after, got, want)
			}
		}
	})
}

func TestEachWindowStartsOnePatch(t *testing.T) {
	ForEachEngineWithReplicas(t, func(t *testing.T, s *Fixture) {
		ctx, both := t.Context(), []*Fixture{s, s.OtherReplica(t)}
		ExerciseLink(t, s, TwoNodes(t, s)[0]) // the other has never connected, and is left out
		windows := Must[api.MaintenanceWindows](t)(api.ParseMaintenanceWindows("mon-sun 11:00 2h UTC"))
		change := api.BudgetChange{Windows: &windows, PatchSelector: new("policy=in_service")}
		Must[api.Budget](t)(s.At(StartTime, Ada).SetBudget(ctx, change))
		want := func(hours time.Duration, n int, why string) []api.Rollout {
			t.Helper()
			MustSucceed(t, errors.Join(RunConcurrently(2, func(i int) error {
				return both[i].Planning.PatchInWindow(ctx, StartTime.Add(hours*time.Hour))
			})...))
			all := Must[api.Page[api.Rollout]](t)(s.Planning.Rollouts(ctx, api.RolloutFilter{})).Items
			if len(all) != n || n > 0 && all[0].Total != 1 {
				t.Fatalf("%s: got %+v, want %d rollouts of one node", why, all, n)
			}
			return all
		}
		undo := func(r api.Rollout) {
			t.Helper()
			Must[api.Rollout](t)(s.Planning.SaveUndo(ctx, r.StartedAt, Ada, r.ID, api.RolloutRequest{}))
		}
		want(0, 0, "before the window")
		undo(want(1, 1, "in the window")[0])
		want(2, 1, "later in the same window")
		second := want(25, 2, "in the next window")[0]
		want(49, 2, "while the last one is unfinished")
		undo(second)
		want(50, 3, "once it has ended")
	})
}
