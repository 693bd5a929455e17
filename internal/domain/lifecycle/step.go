package lifecycle

import "muster.internal/api"

// Events of a run of an operator's step. Operators raise CancelStep and AbandonStep. The control plane
// raises WithdrawStep, ExpireStep and OverdueStep, and the machine's reports cause the others.
const (
	BeginStep     api.Event = "begin_step"
	RebootStep    api.Event = "reboot_step"
	CompleteStep  api.Event = "complete_step"
	FailStep      api.Event = "fail_step"
	InterruptStep api.Event = "interrupt_step"
	OverdueStep   api.Event = "overdue_step"
	CancelStep    api.Event = "cancel_step"
	AbandonStep   api.Event = "abandon_step"
	WithdrawStep  api.Event = "withdraw_step"
	ExpireStep    api.Event = "expire_step"
)

var stepLifecycle = defineStep()

func defineStep() *lifecycle {
	const (
		pending   = api.RunPending
		running   = api.RunRunning
		rebooting = api.RunRebooting
		canceled  = api.RunCanceled
	)
	type R = row[api.StepRunState]
	return define("step", "one run of an operator's program on a machine that awaits setup", perMachine, nil,
		[]stateDef[api.StepRunState]{
			{State: pending, Doc: "the machine loads the step, runs nothing of it, and reports its disks",
				End: &stateExit[api.StepRunState]{After: api.BurnInSilence, Raises: ExpireStep, LeadsTo: canceled, OperatorExit: CancelStep}},
			{State: running, Doc: "the machine may run the step's check and, if it is needed, its program; nothing ends this by itself"},
			{State: rebooting, Doc: "the machine may reboot once, and then runs the check; nothing ends this by itself"},
			{State: api.RunSucceeded, Doc: "the check says that the step is done"},
			{State: api.RunFailed, Doc: "the step did not load, a program failed, or the check says that the step is not done"},
			{State: api.RunInterrupted, Doc: "the program was permitted to run, and its outcome is unknown"},
			{State: canceled, Doc: "nothing of the step ran"},
		}, []R{
			{On: BeginStep, From: in(pending), To: running, Doc: "the machine has the disks that the operator reviewed"},
			{On: RebootStep, From: in(running), To: rebooting},
			{On: CompleteStep, From: in(running, rebooting), To: api.RunSucceeded},
			{On: FailStep, From: in(pending, running, rebooting), To: api.RunFailed},
			{On: InterruptStep, From: in(running, rebooting), To: api.RunInterrupted,
				Doc: "the machine restarted unasked, or its power was cut by force"},
			{On: OverdueStep, From: in(running, rebooting), Already: true, Doc: "the time limit has passed, which is only reported"},
			{On: CancelStep, From: in(pending), To: canceled},
			{On: AbandonStep, From: in(running, rebooting), To: api.RunInterrupted, Doc: "the program is not stopped"},
			{On: WithdrawStep, From: in(pending), To: canceled, Doc: "the machine or its disks changed, or the database went back"},
			{On: ExpireStep, From: in(pending), To: canceled},
		})
}

// ApplyStep returns the state of a run after event e, and whether e is allowed in state s.
func ApplyStep(s api.StepRunState, e api.Event) (next api.StepRunState, allowed bool) {
	return applyAlone(stepLifecycle, s, e)
}
