package setup

import (
	"strconv"

	"muster.internal/api"
)

// BurnInScript gives a machine the api.BurnInOrder in its environment, and outputs an api.BurnInReport.
// muster-host answers it without running it, so its text matters only to other agents.
const BurnInScript = "#!/bin/sh\necho 'the agent in its image cannot run a burn-in' >&2\nexit 127\n"

const (
	envBurnIn        = "MUSTER_BURN_IN"
	envBurnInSeconds = "MUSTER_BURN_IN_SECONDS"
)

// BurnInEnv returns the environment of a BurnInScript.
func BurnInEnv(o api.BurnInOrder) map[string]string {
	return map[string]string{envBurnIn: o.ID, envBurnInSeconds: strconv.Itoa(o.Seconds)}
}

// ParseBurnIn is the inverse of BurnInEnv. An invalid order counts as the order to stop.
func ParseBurnIn(env map[string]string) api.BurnInOrder {
	seconds, _ := strconv.Atoi(env[envBurnInSeconds])
	if seconds == 0 || api.CheckBurnInSeconds("", seconds) != nil {
		return api.BurnInOrder{}
	}
	return api.BurnInOrder{ID: env[envBurnIn], Seconds: seconds}
}
