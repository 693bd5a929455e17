package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// drainNeedsWindow reports whether a node is draining for its turn, and that drain is canceled when
// the maintenance window closes.
func (b *reboot) drainNeedsWindow(entry api.RolloutNode) bool {
	return entry.Step == api.RebootDraining && !entry.Repair && b.r.FollowsWindows()
}

// withdrawLateDrains cancels the drains that are still waiting when the maintenance window closes,
// and so returns their nodes to service. Such a drain could otherwise finish at any hour, and the
// node would reboot then.
func (b *reboot) withdrawLateDrains() {
	if !b.in.Window.Closed {
		return
	}
	for i := range b.r.Nodes {
		entry := &b.r.Nodes[i]
		if !b.drainNeedsWindow(*entry) {
			continue
		}
		b.setStep(entry, api.RebootPending, "")
		b.transition(b.r, lifecycle.StallRollout, "node "+entry.Title+" returned to service, "+
			"because its drain was still waiting when the maintenance window closed; it gets another turn in the next one")
	}
}

// wakeAtEndOfWindow asks for another plan when the maintenance window closes, if withdrawLateDrains
// may have work to do then.
func (b *reboot) wakeAtEndOfWindow() {
	if end := b.in.Window.ClosesAt; !end.IsZero() && slices.ContainsFunc(b.r.Nodes, b.drainNeedsWindow) {
		b.retryAt(end)
	}
}
