package lifecycle

import (
	"slices"
	"testing"
	"time"

	"muster.internal/api"
)

// The placement lifecycle has no conditions, so its whole state space is its list of states.
func TestPlacementLifecycle(t *testing.T) {
	l := placementLifecycle
	stable := []api.PlacementPhase{api.PhaseRunning, api.PhaseStopped, api.PhaseGone}
	for _, def := range l.states {
		phase := api.PlacementPhase(def.State)
		reached := []api.PlacementPhase{phase}
		for i := 0; i < len(reached); i++ {
			for _, r := range l.rows {
				if next, _ := applyAlone(l, reached[i], r.On); !slices.Contains(reached, next) {
					reached = append(reached, next)
				}
			}
		}
		if len(reached) != len(l.states) {
			t.Errorf("%s leads only to %v", phase, reached)
		}
		if deadline := PlacementDeadline(phase, time.Minute); slices.Contains(stable, phase) != (deadline == 0) {
			t.Fatalf("%s has the deadline %v", phase, deadline)
		} else if deadline == 0 {
			continue
		}
		if next, allowed := applyAlone(l, phase, def.End.Raises); !allowed || string(next) != def.End.LeadsTo {
			t.Errorf("%s times out to %s, not %s", phase, next, def.End.LeadsTo)
		}
		info, _ := Lookup(def.End.OperatorExit)
		byOperator := info.By == Operator || def.End.OperatorExit == RemoveModule || def.End.OperatorExit == FenceNode
		if next, _ := applyAlone(l, phase, def.End.OperatorExit); next == phase || !byOperator {
			t.Errorf("%q is not an operator's exit from %s", def.End.OperatorExit, phase)
		}
	}
}
