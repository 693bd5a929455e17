package setup

import (
	"strconv"

	"muster.internal/api"
)

// TaskScript is the script that a booter sends to start or stop a hardware stress test (a burn-in) or an
// operator's step. The order is in the script's environment. muster-host recognizes the script, and replies
// with an api.BurnInReport or an api.StepReport without running it. Any other agent runs the script, and so
// reports a failure.
const TaskScript = "#!/bin/sh\necho 'the agent in its image cannot run a burn-in' >&2\nexit 127\n"

const (
	envTask          = "MUSTER_BURN_IN"
	envBurnInSeconds = "MUSTER_BURN_IN_SECONDS"
	envStep          = "MUSTER_STEP"
	envStepState     = "MUSTER_STEP_STATE"
	envStepBootKey   = "MUSTER_STEP_BOOT_KEY"
)

// TaskEnv returns the environment of a TaskScript. It leaves out o.Session.
func TaskEnv(o api.BusTask) map[string]string {
	env := map[string]string{envTask: o.ID, envBurnInSeconds: strconv.Itoa(o.Seconds)}
	if o.IsStep() {
		env[envStep], env[envStepState], env[envStepBootKey] = o.Step.Name, string(o.Step.State), o.Step.BootKey
	}
	return env
}

// ParseTask is the inverse of TaskEnv. For an invalid environment it returns the zero order,
// which stops a burn-in.
func ParseTask(env map[string]string) (o api.BusTask) {
	o.ID = env[envTask]
	o.Step = api.StepOrder{Name: env[envStep], State: api.StepRunState(env[envStepState]), BootKey: env[envStepBootKey]}
	if o.IsStep() {
		return o
	}
	o.Seconds, _ = strconv.Atoi(env[envBurnInSeconds])
	if o.Seconds == 0 || api.CheckBurnInSeconds("", o.Seconds) != nil {
		return api.BusTask{}
	}
	return o
}
