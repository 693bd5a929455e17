package setup

import (
	"strconv"

	"muster.internal/api"
)

// BurnInScript is the script that a booter sends to start or stop a hardware stress test (a burn-in).
// The api.BurnInOrder is in the script's environment. muster-host recognizes the script, and replies
// with an api.BurnInReport without running it. Any other agent runs the script, and so reports a
// failure.
const BurnInScript = "#!/bin/sh\necho 'the agent in its image cannot run a burn-in' >&2\nexit 127\n"

const (
	envBurnIn        = "MUSTER_BURN_IN"
	envBurnInSeconds = "MUSTER_BURN_IN_SECONDS"
)

// BurnInEnv returns the environment of a BurnInScript.
func BurnInEnv(o api.BurnInOrder) map[string]string {
	return map[string]string{envBurnIn: o.ID, envBurnInSeconds: strconv.Itoa(o.Seconds)}
}

// ParseBurnIn is the inverse of BurnInEnv. For an invalid environment it returns the zero order,
// which stops a burn-in.
func ParseBurnIn(env map[string]string) api.BurnInOrder {
	seconds, _ := strconv.Atoi(env[envBurnInSeconds])
	if seconds == 0 || api.CheckBurnInSeconds("", seconds) != nil {
		return api.BurnInOrder{}
	}
	return api.BurnInOrder{ID: env[envBurnIn], Seconds: seconds}
}
