package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// drainNeedsWindow reports whether the rollout is draining the given node before rebooting it, and must
// cancel that drain when the maintenance window closes.
func (rr *rebootRollout) drainNeedsWindow(entry api.RolloutNode) bool {
	return entry.Step == api.RebootDraining && !entry.Repair && rr.rollout.FollowsWindows()
}

// withdrawLateDrains cancels the drains that are still waiting when the maintenance window closes,
// and so returns their nodes to service. Such a drain could otherwise finish at any hour, and the
// node would reboot then.
func (rr *rebootRollout) withdrawLateDrains() {
	if !rr.input.Window.Closed {
		return
	}
	for i := range rr.rollout.Nodes {
		entry := &rr.rollout.Nodes[i]
		if !rr.drainNeedsWindow(*entry) {
			continue
		}
		rr.setStep(entry, api.RebootPending, "")
		rr.transition(rr.rollout, lifecycle.StallRollout, "node "+entry.Title+" returned to service, "+
			"because its drain was still waiting when the maintenance window closed; it gets another turn in the next one")
	}
}

// wakeAtEndOfWindow asks for another plan when the maintenance window closes, if withdrawLateDrains
// may have work to do then.
func (rr *rebootRollout) wakeAtEndOfWindow() {
	if end := rr.input.Window.ClosesAt; !end.IsZero() && slices.ContainsFunc(rr.rollout.Nodes, rr.drainNeedsWindow) {
		rr.retryAt(end)
	}
}
