package scenario

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// addClaim has an external scheduler declare for the duration d that it uses the machine. Such a
// claim keeps the node from being drained or removed.
func (m *machine) addClaim(d time.Duration) error {
	w := m.w
	lease := min(max(2*d, api.MinClaimLease), api.MaxClaimLease)
	c, err := w.plane.as(operator).AddClaim(w.ctx, api.CreateClaimRequest{
		NodeID: m.nodeID, Holder: "scheduler/one", Reason: "runs a workload here", Lease: int(lease / time.Second),
	})
	if err != nil {
		return err
	}
	m.claims = append(m.claims, c.ID)
	w.scheduleAfter(d, func() { m.releaseClaim(c.ID) })
	return nil
}

// releaseClaim has the external scheduler withdraw the claim that addClaim made on the machine. It
// retries while the control plane is down.
func (m *machine) releaseClaim(id string) {
	m.w.invariants.noteActivity(m.w)
	if m.w.plane.c == nil {
		m.w.scheduleAfter(time.Minute, func() { m.releaseClaim(id) })
		return
	}
	m.claims = slices.DeleteFunc(m.claims, func(c string) bool { return c == id })
	_, err := m.w.plane.as(operator).ReleaseClaim(m.w.ctx, id)
	m.w.logRejection(err)
}

// checkClaims fails if the audit entry e decommissions a node that an external scheduler has claimed
// and is still using, unless an operator expunged the node.
func (w *simulation) checkClaims(e api.AuditEntry) {
	if e.Action != "decommission_node" {
		return
	}
	for _, m := range w.machines {
		if len(m.claims) > 0 && !m.hasLeftFleet && w.replaceIDs(e.Subject) == "node/"+m.name {
			w.fail("%s was decommissioned while claimed", m.name)
		}
	}
}

// addLatency delays each message to and from the machine by up to maxDelay, for d.
func (m *machine) addLatency(maxDelay, d time.Duration) {
	m.slow = maxDelay
	m.w.invariants.noteActivity(m.w)
	m.w.scheduleAfter(d, func() {
		m.slow = 0
		m.w.invariants.noteActivity(m.w)
	})
}

// endStallAfter implements sim.Node.After.
func (m *machine) endStallAfter(d time.Duration, end func()) {
	m.w.logf("a change stalls on %s", m.name)
	m.kernel.start(func() {
		m.w.must(m.kernel.Sleep(m.w.ctx, d))
		m.w.invariants.noteActivity(m.w)
		end()
		m.wake()
	})
}

// loseAgentState erases the agent's saved state and its record of which resources it manages, then
// restarts the machine. The resources themselves remain on the machine.
func (m *machine) loseAgentState() {
	m.w.invariants.noteActivity(m.w)
	m.powerOff()
	m.node.SavedState = nil
	m.node.Resources.LoseLedger()
	m.mayLeaveFile = true
	m.w.scheduleAfter(time.Minute, m.powerOn)
}

// enrollDuplicateNIC enrolls another machine with this machine's MAC address, and fails the scenario
// if the other machine takes over this machine's node.
func (m *machine) enrollDuplicateNIC() {
	otherUUID := strings.Replace(m.node.Facts.UUID, "5ca1ab1e", "c10ec10e", 1)
	_, r, err := m.enroll(otherUUID, m.node.Facts.Serial+"C", m.node.Facts.MACs)
	if err != nil {
		m.w.logRejection(err)
		return
	}
	if r.NodeID == m.nodeID {
		m.w.fail("a machine with the MAC address of %s was enrolled as its node", m.name)
	}
}

// checkCommandsDone fails if the node has pending commands.
func (w *simulation) checkCommandsDone(m *machine) {
	n, err := w.plane.as(operator).Node(w.ctx, m.nodeID)
	w.must(err)
	for _, command := range n.Commands {
		w.fail("%s has not completed command %s", m.name, command.Kind)
	}
}
