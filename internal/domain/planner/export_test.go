package planner

import "muster.internal/api"

// PlanWithin is Plan with another limit on its passes.
func PlanWithin(in Input, passes int) (api.Blueprint, api.PlanReport) {
	return new(Planner).planUntilStable(in, passes)
}

// Attempts returns the number of attempts at the first pass of the last plan, or 0 if no declaration was
// invalid.
func (k *Planner) Attempts() int {
	if k.cached == nil {
		return 0
	}
	return k.cached.attempts
}
