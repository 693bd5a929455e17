package lifecycle

import (
	"time"

	"muster.internal/api"
)

// Events of a burn-in. Operators raise CancelBurnIn. The machine's reports cause StartBurnIn,
// PassBurnIn, FailBurnIn and InterruptBurnIn. The control plane raises WithdrawBurnIn and ExpireBurnIn.
const (
	StartBurnIn     api.Event = "start_burn_in"
	PassBurnIn      api.Event = "pass_burn_in"
	FailBurnIn      api.Event = "fail_burn_in"
	InterruptBurnIn api.Event = "interrupt_burn_in"
	CancelBurnIn    api.Event = "cancel_burn_in"
	WithdrawBurnIn  api.Event = "withdraw_burn_in"
	ExpireBurnIn    api.Event = "expire_burn_in"
)

var burnInLifecycle = defineBurnIn()

func defineBurnIn() *lifecycle {
	const (
		pending    = api.BurnInPending
		running    = api.BurnInRunning
		incomplete = api.BurnInIncomplete
		canceled   = api.BurnInCanceled
	)
	type R = row[api.BurnInState]
	expiresOnSilence := &stateExit[api.BurnInState]{
		After: api.BurnInSilence, Raises: ExpireBurnIn, LeadsTo: incomplete, OperatorExit: CancelBurnIn,
	}
	return define("burn-in", "the newest test of a machine's memory and disks under load", perMachine, nil,
		[]stateDef[api.BurnInState]{
			{State: pending, Doc: "offered to the machine", End: expiresOnSilence},
			{State: running, Doc: "each report restarts the timeout, until an hour after the planned end", End: expiresOnSilence},
			{State: api.BurnInPassed, Doc: "every test ran for the whole duration, and found no fault"},
			{State: api.BurnInFailed, Doc: "a test found a fault"},
			{State: incomplete, Doc: "a test could not run, or was cut short"},
			{State: canceled, Doc: "an operator ended it, or gave the machine other work"},
		}, []R{
			{On: StartBurnIn, From: in(pending), To: running},
			{On: PassBurnIn, From: in(running), To: api.BurnInPassed},
			{On: FailBurnIn, From: in(running), To: api.BurnInFailed,
				Doc: "also takes the place of the events below, if a test has found a fault"},
			{On: InterruptBurnIn, From: in(running), To: incomplete},
			{On: ExpireBurnIn, From: in(pending, running), To: incomplete},
			{On: CancelBurnIn, From: in(pending, running), To: canceled},
			{On: WithdrawBurnIn, From: in(pending, running), To: canceled,
				Doc: "a setup, reboot, patch, erasure or power cut began, the drain ended, or the database went back"},
		})
}

// ApplyBurnIn returns a burn-in's state after event e, and whether e is allowed in state s.
func ApplyBurnIn(s api.BurnInState, e api.Event) (next api.BurnInState, allowed bool) {
	return applyAlone(burnInLifecycle, s, e)
}

// BurnInTimeout returns how long a burn-in may stay in state s without a report, or 0 if s is final.
func BurnInTimeout(s api.BurnInState) time.Duration { return burnInLifecycle.timeout(string(s)) }
