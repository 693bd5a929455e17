package lifecycle

import (
	"slices"
	"testing"

	"muster.internal/api"
)

// A runStep is one transition of a placement's run state.
type runStep struct {
	old, next api.BlueprintPlacement
	e         api.Event
}

func (s *runStep) is(events ...api.Event) bool { return slices.Contains(events, s.e) }

func placementIn(s api.RunState) (p api.BlueprintPlacement) {
	p.State, p.RunState = api.PlacementReserved, s
	return p
}

func mayRun(p api.BlueprintPlacement) bool { return p.Declared() || p.StopPending() }

func hasEnded(p api.BlueprintPlacement) bool { return p.RunState == api.RunRemoving || p.Gone() }

// runInvariants holds, for each rule, a function that reports whether a step breaks it.
var runInvariants = map[string]func(s *runStep) bool{
	"only a confirmation or a write-off shows that a placement has stopped": func(s *runStep) bool {
		return mayRun(s.old) && !mayRun(s.next) && !s.is(ConfirmPlacement, WriteOffPlacement)
	},
	"only an ended placement is written off": func(s *runStep) bool {
		return s.is(WriteOffPlacement) && !hasEnded(s.old)
	},
	"only a start or a restore declares a placement as running": func(s *runStep) bool {
		return !s.old.Declared() && s.next.Declared() && !s.is(StartPlacement, RestoreActive)
	},
	"only a removal ends a placement": func(s *runStep) bool {
		return !hasEnded(s.old) && hasEnded(s.next) && !s.is(RemovePlacement, DiscardPlacement)
	},
	"an ended placement comes back only by a return or a restore": func(s *runStep) bool {
		return hasEnded(s.old) && !hasEnded(s.next) && !s.is(ReturnPlacement, RestoreActive, RestoreSuspended)
	},
	"a placement returns suspended, so that it passes the gate for starts": func(s *runStep) bool {
		return s.is(ReturnPlacement, RestoreSuspended) && !s.next.IsSuspended()
	},
	"only a placement in the declaration is declared as stopped": func(s *runStep) bool {
		return !s.old.InDeclaration() && s.next.DeclaredStopped()
	},
	"a start declares the placement as running": func(s *runStep) bool {
		return s.is(StartPlacement, RestoreActive) && !s.next.Declared()
	},
	"a stop keeps the placement in the declaration": func(s *runStep) bool {
		return s.is(StopPlacement) && !s.next.DeclaredStopped()
	},
	"a restore keeps a suspended placement in the declaration": func(s *runStep) bool {
		return s.is(RestoreSuspended) && s.old.InDeclaration() && !s.next.InDeclaration()
	},
	"a confirmation, a discard and a write-off end the wait": func(s *runStep) bool {
		return s.is(ConfirmPlacement, DiscardPlacement, WriteOffPlacement) && !s.next.StopConfirmed()
	},
	"no confirmation is awaited for a placement that is known to be absent": func(s *runStep) bool {
		wasAbsent := !s.old.InDeclaration() && !s.old.StopPending()
		return wasAbsent && s.next.StopPending()
	},
	"a confirmation does not change the declaration": func(s *runStep) bool {
		return s.is(ConfirmPlacement) && s.old.InDeclaration() != s.next.InDeclaration()
	},
}

// reachableRunStates returns start and every state that the events lead to from it.
func reachableRunStates(start api.RunState, events ...api.Event) []api.RunState {
	found := []api.RunState{start}
	for i := 0; i < len(found); i++ {
		for _, e := range events {
			if next, _ := applyAlone(runLifecycle, found[i], e); !slices.Contains(found, next) {
				found = append(found, next)
			}
		}
	}
	return found
}

// The run state has no conditions, so the transitions in the table are all that can happen.
func TestRunStateInvariants(t *testing.T) {
	seen := map[[2]string]bool{}
	for _, r := range runLifecycle.rows {
		for _, from := range r.From {
			key := [2]string{string(r.On), from}
			if seen[key] {
				t.Errorf("%s in state %q has two rows", r.On, from)
			}
			seen[key] = true
			old := placementIn(api.RunState(from))
			s := runStep{old, old, r.On}
			AdvancePlacement(&s.next, r.On)
			for rule, isBroken := range runInvariants {
				if isBroken(&s) {
					t.Errorf("%s leads from %q to %q, but %s", r.On, from, s.next.RunState, rule)
				}
			}
		}
	}
}

func TestRunStateExits(t *testing.T) {
	byPlanner := reachableRunStates(api.RunUnstarted, StartPlacement, StopPlacement, RemovePlacement, ConfirmPlacement, ReturnPlacement)
	for _, def := range runLifecycle.states {
		s := api.RunState(def.State)
		if !slices.Contains(byPlanner, s) {
			t.Errorf("the planner never reaches %q", s)
		}
		if !slices.Contains(reachableRunStates(s, RemovePlacement, WriteOffPlacement), api.RunGone) {
			t.Errorf("a placement in state %q cannot go without its agent", s)
		}
		if !slices.Contains(reachableRunStates(s, ReturnPlacement, StartPlacement), api.RunActive) {
			t.Errorf("a placement in state %q cannot run again", s)
		}
		p := placementIn(s)
		if _, allowed := applyAlone(runLifecycle, s, ConfirmPlacement); allowed != p.StopPending() {
			t.Errorf("in state %q a confirmation is allowed: %v, and awaited: %v", s, allowed, p.StopPending())
		}
		// blueprint.Restore relies on these being allowed in every state.
		for _, e := range []api.Event{RestoreActive, RestoreSuspended, RemovePlacement} {
			if _, allowed := applyAlone(runLifecycle, s, e); !allowed {
				t.Errorf("%s is not allowed in state %q", e, s)
			}
		}
	}
}
