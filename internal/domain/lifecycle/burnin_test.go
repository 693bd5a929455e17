package lifecycle

import (
	"testing"

	"muster.internal/api"
)

func TestBurnInLifecycle(t *testing.T) {
	if len(burnInLifecycle.states) != len(api.BurnInStates) {
		t.Errorf("the table has %d states, and the API %d", len(burnInLifecycle.states), len(api.BurnInStates))
	}
	for _, def := range burnInLifecycle.states {
		s := api.BurnInState(def.State)
		if s.IsOpen() != (BurnInTimeout(s) > 0) {
			t.Fatalf("%s has the timeout %v", s, BurnInTimeout(s))
		}
		for _, r := range burnInLifecycle.rows {
			next, _ := ApplyBurnIn(s, r.On)
			if next != s && (!s.IsOpen() || next == api.BurnInPassed && (r.On != PassBurnIn || s != api.BurnInRunning)) {
				t.Errorf("%s leads from %s to %s", r.On, s, next)
			}
		}
		if !s.IsOpen() {
			continue
		}
		for _, e := range []api.Event{def.End.Raises, def.End.OperatorExit, WithdrawBurnIn} {
			if next, _ := ApplyBurnIn(s, e); next.IsOpen() {
				t.Errorf("%s does not end a burn-in in state %s", e, s)
			}
		}
	}
}
