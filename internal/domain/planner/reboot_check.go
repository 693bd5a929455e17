package planner

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A node checks whether it could boot again while it prepares, and once more before it asks for the permission
// to reboot. This file halts a rollout for an unmet requirement, and sees that the first check is recent.

// maxCheckAge is how long a node's check lets its turn begin.
const maxCheckAge = 10 * time.Minute

// recordCheck stores the check that a node has passed while it prepared. knewVersions is false for the first
// preparation of a patch, which precedes the choice of the versions that all nodes install.
func (rr *rebootRollout) recordCheck(entry *api.RolloutNode, n *node, check api.TurnCheck, knewVersions bool) {
	isMet := func(r api.Requirement) bool { return r.State == api.RequirementMet }
	entry.Check = api.NodeCheck{BootID: n.input.Boot.ID}
	entry.Check.Requirements = slices.DeleteFunc(slices.Clone(check.Requirements), isMet)
	if knewVersions || !rr.rollout.Patches(*entry) {
		entry.Check.PassedAt = rr.input.CreatedAt
	}
}

// checkWait returns "" if a node has passed its check recently. Otherwise it has the node prepare again, and
// returns a text that says what the rollout is waiting for.
func (rr *rebootRollout) checkWait(entry *api.RolloutNode, n *node) string {
	if entry.Order.Stage == api.OrderInstall && n.input.Policy == api.PolicyQuiesce {
		return "" // it is still drained after a failed installation, and another order would end that drain
	}
	awaitsClients := slices.ContainsFunc(n.planned.Placements, func(pl api.BlueprintPlacement) bool { return pl.Unlisted != "" })
	isRecent := rr.input.CreatedAt.Sub(entry.Check.PassedAt) < maxCheckAge+rr.maxDNSWait()
	hasPassed := !entry.Check.PassedAt.IsZero() && entry.Check.BootID == n.input.Boot.ID
	switch {
	case hasPassed && awaitsClients: // that wait can outlast a check, and would begin anew if the node prepared again
		return ""
	case hasPassed && isRecent && rr.isRechecking: // the nodes keep their order
		return "an earlier node is repeating its check"
	case hasPassed && isRecent:
		return ""
	// The budget would admit any of the waiting nodes, but most of their checks would be too old again by their turn.
	case rr.preparing < maxRebootProbes || rr.rollout.Forced:
		entry.Prepared, rr.isRechecking = false, true
		rr.beginPreparation(entry)
	}
	return "waiting for its agent to check that it can boot again"
}

// failOrder marks a node as failed because of the result of its order. If the node has not passed its check,
// a person can accept that. A recurring patch instead skips a node that it has not begun to work on.
func (rr *rebootRollout) failOrder(entry *api.RolloutNode, result *api.OrderResult) {
	check := result.Check
	if len(check.Unmet) == 0 {
		rr.fail(entry, "%s", result.Error)
		return
	}
	reason := "it did not pass the check before its reboot: "
	if entry.Step == api.RebootPreparing {
		reason = "it did not pass the check before its turn: "
	}
	reason += strings.Join(display.RequirementFaults(check.Requirements), "; ")
	switch {
	case rr.rollout.Recurring && entry.Step == api.RebootPreparing && !entry.Repair:
		rr.setStep(entry, api.RebootSkipped, reason)
	case rr.rollout.Forced: // a forced rollout does not halt, so there is nothing to resume
		rr.fail(entry, "%s", reason)
	default:
		rr.fail(entry, "%s%s", reason, rr.acceptAdvice(&api.RolloutNode{ID: entry.ID, Difference: check.Unmet}))
	}
	entry.Check, entry.Difference, entry.Prepared = api.NodeCheck{TurnCheck: check}, check.Unmet, false
}
