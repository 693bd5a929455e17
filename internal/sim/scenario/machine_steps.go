package scenario

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/credential"
)

// claim has another scheduler need this machine for a time.
func (m *machine) claim(d time.Duration) error {
	w := m.w
	c, err := w.plane.as(operator).AddClaim(w.ctx, api.CreateClaimRequest{NodeID: m.nodeID, Holder: "scheduler/one", Reason: "it has something here", Lease: int(min(max(2*d, api.MinClaimLease), api.MaxClaimLease) / time.Second)})
	if err != nil {
		return err
	}
	m.claims = append(m.claims, c.ID)
	w.after(d, func() { m.release(c.ID) })
	return nil
}

// release ends a claim, once there is somebody to hear it.
func (m *machine) release(id string) {
	if m.w.plane.c == nil {
		m.w.after(time.Minute, func() { m.release(id) })
		return
	}
	m.claims = slices.DeleteFunc(m.claims, func(c string) bool { return c == id })
	_, err := m.w.plane.as(operator).ReleaseClaim(m.w.ctx, id)
	m.w.refused(err)
}

// claimed sees that nobody takes a machine away that another scheduler needs,
// unless an operator said that it is gone.
func (w *World) claimed(e api.AuditEntry) {
	if e.Action != "decommission_node" {
		return
	}
	for _, m := range w.all {
		if len(m.claims) > 0 && !m.gone && w.named(e.Subject) == "node/"+m.name {
			w.fail("%s is decommissioned, and is claimed", m.name)
		}
	}
}

// lag has each message from and to a machine take up to so long, for a time.
func (m *machine) lag(most, d time.Duration) {
	m.slow = most
	m.w.books.wrong(m.w)
	m.w.after(d, func() {
		m.slow = 0
		m.w.books.wrong(m.w)
	})
}

// forget takes away what the host keeps on its disk of what it was told and of
// what it owns, and restarts it: what runs there stays.
func (m *machine) forget() {
	m.w.books.wrong(m.w)
	if m.on {
		m.stop()
		m.lose()
	}
	m.node.SavedState = nil
	m.node.Resources.LoseLedger()
	m.w.after(time.Minute, m.powerOn)
}

// clone has another machine come that has a network card of this one. It must not
// get anything of the one that is there.
func (m *machine) clone() {
	r, err := m.enrol(strings.Replace(m.node.Facts.UUID, "5ca1ab1e", "c10ec10e", 1), m.node.Facts.Serial+"C", m.node.Facts.MACs)
	m.w.refused(err)
	if err == nil && r.NodeID == m.nodeID {
		m.w.fail("a stranger with the network card of %s was let in as its node", m.name)
	}
}

// rekey is what a host does that is asked for another key pair: the next agent key
// is kept before it is used, and takes the place of the old one with the first
// certificate.
func (l line) rekey() error {
	m := l.machine
	var k api.LinkKey
	if err := m.call(callKey, nil, &k, httpapi.Credentials{Certificate: l.identity.Certificate}); api.IsCode(err, api.CodeConflict) {
		return nil // nobody asks for it any more
	} else if err != nil {
		return err
	}
	m.nextKey = k.APIKey
	return l.takeNext()
}

func (l line) takeNext() error {
	m := l.machine
	id, err := credential.NewIdentity()
	if err != nil {
		return err
	}
	switch err := l.certified(id, m.nextKey); {
	case api.IsCode(err, api.CodeUnauthenticated):
		m.nextKey = ""
		return nil
	case err != nil:
		return err
	}
	m.key, m.nextKey = m.nextKey, ""
	return nil
}

// certified gets a certificate for a key pair.
func (l line) certified(id credential.Identity, key string) error {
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

// ordered sees that no host was asked in vain.
func (w *World) ordered(m *machine) {
	n, err := w.plane.as(operator).Node(w.ctx, m.nodeID)
	w.must(err)
	for _, o := range n.Commands {
		w.fail("%s was asked for %s and has not done it", m.name, o.Kind)
	}
}
