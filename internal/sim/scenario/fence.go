package scenario

import (
	"slices"
	"time"

	"muster.internal/api"
)

// manualFenceDelay is how long the operator waits after expunging a machine, before cutting its power
// so that the replacements of its workloads can start.
const manualFenceDelay = 90 * time.Minute

// fence has the operator confirm to the control plane that an expunged machine is off, and cuts its
// power.
func (m *machine) fence() error {
	request := api.FenceRequest{ConfirmOff: true, Reason: "scenario step"}
	if _, err := m.w.plane.as(operator).FenceNode(m.w.ctx, m.nodeID, request); err != nil {
		return err
	}
	m.w.invariants.noteActivity(m.w)
	m.powerOff()
	return nil
}

// fenceIfAwaited powers off the expunged node with the given ID and confirms that to the control plane,
// if the target blueprint still lists the node. "muster status" would ask an operator to do the same.
// While w.recovering is set, as after a database restore, it does so regardless of the blueprint.
// After a failure it tries again every minute.
func (m *machine) fenceIfAwaited(nodeID string) {
	w := m.w
	if m.nodeID != nodeID {
		return // the machine has since been enrolled as another node
	}
	retryLater := func() { w.scheduleAfter(time.Minute, func() { m.fenceIfAwaited(nodeID) }) }
	if w.plane.c == nil {
		retryLater()
		return
	}
	_, target, err := w.plane.observer.Planning.LoadTarget(w.ctx)
	if err != nil {
		retryLater()
		return
	}
	awaited := target != nil && slices.ContainsFunc(target.Nodes, func(n api.BlueprintNode) bool { return n.ID == nodeID })
	if !awaited && !w.recovering {
		return
	}
	if err := m.fence(); err != nil {
		retryLater()
	}
}
