package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// drainNeedsWindow reports whether a node is in a drain that ends with the maintenance window.
func (b *reboot) drainNeedsWindow(entry api.RolloutNode) bool {
	return entry.Step == api.RebootDraining && !entry.Repair && b.r.FollowsWindows()
}

// withdrawLateDrains returns the nodes to service whose drain is still waiting when the maintenance window
// closes. It could otherwise end at any hour, and the node would reboot then.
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
		b.transition(b.r, lifecycle.StallRollout, "node "+entry.Title+" returned to service, because its drain was still waiting "+
			"when the maintenance window closed; it gets another turn in the next one")
	}
}

// wakeAtEndOfWindow asks for the plan that withdraws late drains.
func (b *reboot) wakeAtEndOfWindow() {
	if end := b.in.Window.ClosesAt; !end.IsZero() && slices.ContainsFunc(b.r.Nodes, b.drainNeedsWindow) {
		b.retryAt(end)
	}
}
