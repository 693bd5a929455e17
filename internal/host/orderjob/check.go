package orderjob

import (
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/turncheck"
)

// check completes the result of the order o with whether the machine could boot again, unless the turn has no
// reboot. An unmet requirement, including one that the result already has, makes it a failure.
func (r *Runner) check(o api.Order, result api.OrderResult) *api.OrderResult {
	if result.Error != "" || !result.NeedsTurn {
		return &result
	}
	c := turncheck.Check{TurnCheck: result.Check, Accepted: o.Accepted}
	if !o.NoReboot {
		r.config.System.CheckBoot(r.Abandoned(), o, &c)
	}
	result.Check = c.TurnCheck
	if len(c.Unmet) > 0 {
		result.Error = "it did not pass its check: " + strings.Join(display.RequirementFaults(c.Requirements), "; ")
	}
	return &result
}
