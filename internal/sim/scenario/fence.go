package scenario

import (
	"slices"
	"time"

	"muster.internal/api"
)

// operatorPatience is how long a replacement waits for a fence before the operator cuts
// the machine's power.
const operatorPatience = 90 * time.Minute

// fence cuts the power of an expunged machine, and asserts that it is off.
func (m *machine) fence() error {
	if _, err := m.w.plane.as(operator).FenceNode(m.w.ctx, m.nodeID, api.FenceRequest{ConfirmOff: true, Reason: "scenario step"}); err != nil {
		return err
	}
	m.w.invariants.noteActivity(m.w)
	m.powerOff()
	return nil
}

// fenceIfAwaited does what muster status asks of the operator.
func (m *machine) fenceIfAwaited(nodeID string) {
	w := m.w
	if m.nodeID != nodeID {
		return
	}
	if w.plane.c == nil {
		w.scheduleAfter(time.Minute, func() { m.fenceIfAwaited(nodeID) })
		return
	}
	_, target, err := w.plane.anchor.Planning.LoadTarget(w.ctx)
	awaited := target != nil && slices.ContainsFunc(target.Nodes, func(n api.BlueprintNode) bool { return n.ID == nodeID })
	if err == nil && (awaited || w.recovering) {
		err = m.fence()
	}
	if err != nil {
		w.scheduleAfter(time.Minute, func() { m.fenceIfAwaited(nodeID) })
	}
}
