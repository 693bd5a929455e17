package lifecycle

import (
	"slices"
	"testing"

	"muster.internal/api"
)

var rolloutEvents = []api.Event{PauseRollout, ResumeRollout, UndoRollout, StallRollout, AdvanceRollout, HaltRollout, CompleteRollout, SupersedeRollout}

// reachableRolloutStates returns start and every state that the events lead to from it.
func reachableRolloutStates(start api.RolloutState, events ...api.Event) []api.RolloutState {
	found := []api.RolloutState{start}
	for i := 0; i < len(found); i++ {
		for _, e := range events {
			if next, _ := ApplyRollout(found[i], e); !slices.Contains(found, next) {
				found = append(found, next)
			}
		}
	}
	return found
}

func TestRolloutLifecycle(t *testing.T) {
	operator, planner := rolloutEvents[:3], rolloutEvents[3:]
	reachable := reachableRolloutStates(api.RolloutProgressing, rolloutEvents...)
	if len(reachable) != len(rolloutLifecycle.states) {
		t.Errorf("reached %q, but the table has %d states", reachable, len(rolloutLifecycle.states))
	}
	for _, def := range rolloutLifecycle.states {
		s := api.RolloutState(def.State)
		if !slices.Contains(reachable, s) || def.Doc == "" {
			t.Errorf("%s is unreachable or has no description", s)
		}
		if s.Ended() {
			if after := reachableRolloutStates(s, rolloutEvents...); slices.ContainsFunc(after, func(s api.RolloutState) bool { return !s.Ended() }) {
				t.Errorf("%s has ended, but leads to %q", s, after)
			}
			continue
		}
		if exits := reachableRolloutStates(s, operator...); !slices.Contains(exits, api.RolloutProgressing) || !slices.Contains(exits, api.RolloutRolledBack) {
			t.Errorf("from %s an operator reaches only %q", s, exits)
		}
		if next, _ := ApplyRollout(s, SupersedeRollout); next != api.RolloutSuperseded {
			t.Errorf("a corrected version cannot supersede a rollout in state %s", s)
		}
		if after := reachableRolloutStates(s, planner...); !s.Running() && slices.ContainsFunc(after, api.RolloutState.Running) {
			t.Errorf("a rollout in state %s continues without an operator: %q", s, after)
		}
		for _, e := range operator {
			next, allowed := ApplyRollout(s, e)
			if again, repeatable := ApplyRollout(next, e); allowed && (!repeatable || again != next) {
				t.Errorf("%s in state %s cannot be repeated", e, s)
			}
		}
	}
	seen := map[[2]string]bool{}
	for _, r := range rolloutLifecycle.rows {
		for _, from := range r.From {
			key := [2]string{string(r.On), from}
			if seen[key] || !slices.Contains(rolloutEvents, r.On) {
				t.Errorf("%s in state %s has two rows, or is missing from this test", r.On, from)
			}
			seen[key] = true
		}
	}
}
