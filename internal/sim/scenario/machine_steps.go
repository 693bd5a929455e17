package scenario

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/credential"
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
	r, err := m.enroll(otherUUID, m.node.Facts.Serial+"C", m.node.Facts.MACs)
	if err != nil {
		m.w.logRejection(err)
		return
	}
	if r.NodeID == m.nodeID {
		m.w.fail("a machine with the MAC address of %s was enrolled as its node", m.name)
	}
}

// rekey rotates the agent key as the real agent does: it saves the new key before using
// it, and drops the old key once the new one has obtained a certificate.
func (l transport) rekey() error {
	m := l.machine
	var k api.LinkKey
	err := m.call(callKey, nil, &k, httpapi.Credentials{Certificate: l.identity.Certificate})
	if api.IsCode(err, api.CodeConflict) {
		return nil // the rekey is no longer requested
	}
	if err != nil {
		return err
	}
	m.nextKey = k.APIKey
	return l.activateNextKey()
}

// activateNextKey uses the new agent key to certify a new key pair, and then drops the old agent key.
// If the control plane rejects the new key, the machine discards that key and keeps the old one.
func (l transport) activateNextKey() error {
	m := l.machine
	id, err := credential.NewIdentity()
	if err != nil {
		return err
	}
	switch err := l.requestCertificate(id, m.nextKey); {
	case api.IsCode(err, api.CodeUnauthenticated):
		m.nextKey = ""
		return nil
	case err != nil:
		return err
	}
	m.key, m.nextKey = m.nextKey, ""
	return nil
}

// requestCertificate obtains a certificate for the key pair in id, authenticating with
// the given agent key.
func (l transport) requestCertificate(id credential.Identity, key string) error {
	m := l.machine
	csr, err := id.Request()
	if err != nil {
		return err
	}
	var c api.Certificate
	if err := m.call(callCertificate, api.CertificateRequest{CSR: csr}, &c, httpapi.Credentials{Bearer: key}); err != nil {
		return err
	}
	if id, err = id.WithPEM(c.Certificate); err != nil {
		return err
	}
	m.identity = id
	return nil
}

// checkCommandsDone fails if the node has pending commands.
func (w *simulation) checkCommandsDone(m *machine) {
	n, err := w.plane.as(operator).Node(w.ctx, m.nodeID)
	w.must(err)
	for _, command := range n.Commands {
		w.fail("%s has not completed command %s", m.name, command.Kind)
	}
}
