package lifecycle

import (
	"slices"

	"muster.internal/api"
)

// Events of a rollout. Operators raise PauseRollout, ResumeRollout and UndoRollout; the
// planner raises the others, and UndoRollout for an automatic rollback.
const (
	PauseRollout     api.Event = "pause_rollout"
	ResumeRollout    api.Event = "resume_rollout"
	UndoRollout      api.Event = "undo_rollout"
	StallRollout     api.Event = "stall_rollout"
	AdvanceRollout   api.Event = "advance_rollout"
	HaltRollout      api.Event = "halt_rollout"
	CompleteRollout  api.Event = "complete_rollout"
	SupersedeRollout api.Event = "supersede_rollout"
)

// rolloutLifecycle defines the states of a rollout. It has no field in State, which describes one
// machine.
var rolloutLifecycle = defineRollout()

func defineRollout() *lifecycle {
	const (
		progressing = api.RolloutProgressing
		stalled     = api.RolloutStalled
		paused      = api.RolloutPaused
		halted      = api.RolloutHalted
		completed   = api.RolloutCompleted
		rolledBack  = api.RolloutRolledBack
		superseded  = api.RolloutSuperseded
	)
	type R = row[api.RolloutState]
	return define("rollout", "the progress of one change through the fleet", perChange, nil,
		[]stateDef[api.RolloutState]{
			{State: progressing, Doc: "changing the canary, then one batch at a time"},
			{State: stalled, Doc: "blocked for longer than its deadline; continues when it can"},
			{State: paused, Doc: "stopped by an operator"},
			{State: halted, Doc: "the change failed and spreads no further"},
			{State: completed, Doc: "every reachable target is changed and verified"},
			{State: rolledBack, Doc: "abandoned; another rollout restores the previous state"},
			{State: superseded, Doc: "replaced by a newer change"},
		}, []R{
			{On: StallRollout, From: in(progressing), To: stalled},
			{On: AdvanceRollout, From: in(stalled), To: progressing},
			{On: PauseRollout, From: in(progressing, stalled), To: paused},
			{On: PauseRollout, From: in(paused), Already: true},
			{On: ResumeRollout, From: in(stalled, paused, halted), To: progressing},
			{On: ResumeRollout, From: in(progressing), Already: true},
			{On: HaltRollout, From: in(progressing, stalled, paused), To: halted},
			{On: CompleteRollout, From: in(progressing, stalled, paused, halted), To: completed,
				Doc: "nothing is left to change, and everything is verified"},
			{On: UndoRollout, From: in(progressing, stalled, paused, halted, completed), To: rolledBack},
			{On: UndoRollout, From: in(rolledBack), Already: true},
			{On: SupersedeRollout, From: in(progressing, stalled, paused, halted), To: superseded},
		})
}

// ApplyRollout returns a rollout's state after event e, and whether e is allowed in
// state s.
func ApplyRollout(s api.RolloutState, e api.Event) (next api.RolloutState, allowed bool) {
	return applyAlone(rolloutLifecycle, s, e)
}

// applyAlone applies an event to a lifecycle that has no conditions and no field in State. If the
// event is not allowed in state s, next is s.
func applyAlone[S ~string](l *lifecycle, s S, e api.Event) (next S, allowed bool) {
	for _, r := range l.rows {
		if r.On != e || !slices.Contains(r.From, string(s)) {
			continue
		}
		if r.Already {
			return s, true
		}
		return S(r.To), true
	}
	return s, false
}
