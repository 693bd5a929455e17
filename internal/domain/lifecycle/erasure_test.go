package lifecycle

import (
	"testing"

	"muster.internal/api"
)

func TestErasureLifecycle(t *testing.T) {
	if len(erasureLifecycle.states) != len(api.ErasureStates) {
		t.Errorf("the table has %d states, and the API %d", len(erasureLifecycle.states), len(api.ErasureStates))
	}
	for _, def := range erasureLifecycle.states {
		s := api.ErasureState(def.State)
		if s.Ended() != (ErasureTimeout(s) == 0) {
			t.Fatalf("%s has the timeout %v", s, ErasureTimeout(s))
		}
		for _, r := range erasureLifecycle.rows {
			switch next, _ := ApplyErasure(s, r.On); {
			case next == s:
			case s.Ended():
				t.Errorf("%s is final, but %s leads to %s", s, r.On, next)
			case next == api.ErasureRunning && s != api.ErasurePending, next == api.ErasureErased && s != api.ErasureRunning:
				t.Errorf("%s skips a step from %s to %s", r.On, s, next)
			case s == api.ErasureRunning && next != api.ErasureErased && next != api.ErasureFailed:
				t.Errorf("%s leads to %s, which promises that the disk was not touched", r.On, next)
			}
		}
		if s.Ended() {
			continue
		}
		if next, _ := ApplyErasure(s, def.End.Raises); string(next) != def.End.LeadsTo {
			t.Errorf("%s times out to %s, not %s", s, next, def.End.LeadsTo)
		}
		for _, e := range []api.Event{def.End.Raises, def.End.OperatorExit, WithdrawErasure} {
			if next, _ := ApplyErasure(s, e); !next.Ended() {
				t.Errorf("%s does not end an erasure in state %s", e, s)
			}
		}
	}
}
