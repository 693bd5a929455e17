package lifecycle

import (
	"slices"
	"time"

	"muster.internal/api"
)

// Events of an erasure. Operators raise CancelErasure and AbandonErasure, the agent causes
// StartErasure, CompleteErasure and FailErasure, and the control plane raises the others.
const (
	ReleaseErasure  api.Event = "release_erasure"
	StartErasure    api.Event = "start_erasure"
	CompleteErasure api.Event = "complete_erasure"
	FailErasure     api.Event = "fail_erasure"
	CancelErasure   api.Event = "cancel_erasure"
	AbandonErasure  api.Event = "abandon_erasure"
	WithdrawErasure api.Event = "withdraw_erasure"
	ExpireErasure   api.Event = "expire_erasure"
)

// erasureLifecycle is the state machine of a disk erasure. An erasure's state is not part of the
// per-machine State, because the record of an erasure outlives those of its disk and its machine.
var erasureLifecycle = defineErasure()

func defineErasure() *lifecycle {
	const (
		waiting  = api.ErasureWaiting
		pending  = api.ErasurePending
		running  = api.ErasureRunning
		erased   = api.ErasureErased
		failed   = api.ErasureFailed
		canceled = api.ErasureCanceled
		expired  = api.ErasureExpired
	)
	type R = row[api.ErasureState]
	type Exit = stateExit[api.ErasureState]
	return define("erasure", "one approved attempt to erase a disk", perApproval, nil,
		[]stateDef[api.ErasureState]{
			{State: waiting, Doc: "the disk's removal is not complete, or its machine has not booted to erase it",
				End: &Exit{After: 7 * 24 * time.Hour, Raises: ExpireErasure, LeadsTo: expired, OperatorExit: CancelErasure}},
			{State: pending, Doc: "offered to the agent, which has not touched the disk",
				End: &Exit{After: time.Hour, Raises: ExpireErasure, LeadsTo: expired, OperatorExit: CancelErasure}},
			{State: running, Doc: "the agent is erasing or verifying; each of its reports restarts the timeout",
				End: &Exit{After: 24 * time.Hour, Raises: ExpireErasure, LeadsTo: failed, OperatorExit: AbandonErasure}},
			{State: erased, Doc: "erased and verified; only this state has a certificate"},
			{State: failed, Doc: "not verified; the disk may still hold data"},
			{State: canceled, Doc: "ended before it started"},
			{State: expired, Doc: "not started in time"},
		}, []R{
			{On: ReleaseErasure, From: in(waiting), To: pending, Doc: "the disk was decommissioned, or its machine booted"},
			{On: StartErasure, From: in(pending), To: running, Doc: "every condition of the approval is checked again"},
			{On: StartErasure, From: in(running), Already: true, Doc: "the agent resumes"},
			{On: CompleteErasure, From: in(running), To: erased},
			{On: FailErasure, From: in(pending, running), To: failed},
			{On: CancelErasure, From: in(waiting, pending), To: canceled},
			{On: CancelErasure, From: in(canceled), Already: true},
			{On: AbandonErasure, From: in(running), To: failed},
			{On: WithdrawErasure, From: in(waiting, pending), To: canceled,
				Doc: "the removal was canceled, the node left, the machine was readmitted or marked as shared, or the database went back in time"},
			{On: WithdrawErasure, From: in(running), To: failed},
			{On: ExpireErasure, From: in(waiting, pending), To: expired},
			{On: ExpireErasure, From: in(running), To: failed},
		})
}

// ApplyErasure returns an erasure's state after event e, and whether e is allowed in state s.
func ApplyErasure(s api.ErasureState, e api.Event) (next api.ErasureState, allowed bool) {
	return applyAlone(erasureLifecycle, s, e)
}

// ErasureTimeout returns how long an erasure may stay in state s, or 0 if s is final.
func ErasureTimeout(s api.ErasureState) time.Duration { return erasureLifecycle.timeout(string(s)) }

// timeout returns how long the given state may last, or 0 if it has no time limit.
func (l *lifecycle) timeout(state string) time.Duration {
	i := slices.IndexFunc(l.states, func(d anyStateDef) bool { return d.State == state })
	if i < 0 || l.states[i].End == nil {
		return 0
	}
	return l.states[i].End.After
}
