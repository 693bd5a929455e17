package scenario

import (
	"net/http"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/credential"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
)

// This file has the steps and checks for certificates, agent keys and the CA.

// A monitoredStore is a machine's store, with the simulation's faults and checks.
type monitoredStore struct {
	*sim.Store
	m *machine
}

// SaveCredential also fails the scenario if a rotation replaces a key that the control plane still accepts.
func (s monitoredStore) SaveCredential(c setup.Credential) error {
	if old := s.Credentials.Current.APIKey; old != c.APIKey {
		s.m.replacedKeys = append(s.m.replacedKeys, old)
		s.m.checkReplacedKeys()
	}
	return s.save(func() error { return s.Store.SaveCredential(c) })
}

func (s monitoredStore) SaveNextCredential(c *setup.Credential) error {
	return s.save(func() error { return s.Store.SaveNextCredential(c) })
}

func (s monitoredStore) SaveIdentity(id credential.Identity) error {
	return s.save(func() error { return s.Store.SaveIdentity(id) })
}

// save calls write, and cuts the power before or after that if the step "power_cut_saving" asks for it.
func (s monitoredStore) save(write func() error) error {
	if countDown(&s.m.cutAtSave) {
		panic(sim.PowerCut{})
	}
	err := write()
	if countDown(&s.m.cutAtSave) {
		panic(sim.PowerCut{})
	}
	return err
}

// countDown lowers a positive counter, and reports whether that has made it zero.
func countDown(counter *int) bool {
	if *counter <= 0 {
		return false
	}
	*counter--
	return *counter == 0
}

// losesCredential reports whether the step "lose_credential" drops the response to a request.
func (m *machine) losesCredential(r *http.Request, response *http.Response) bool {
	issues := r.URL.Path == api.OpLinkKey.Path() || r.URL.Path == api.OpLinkCertificate.Path()
	return issues && response.StatusCode < http.StatusBadRequest && countDown(&m.lostCredential)
}

func (p *controlPlane) setCertificateTTL(d time.Duration) {
	p.certificateTTL = d
	if p.c != nil {
		p.c.Core.Authority.NodeTTL = d
	}
}

// changeCA executes the scenario step "ca". The agents learn of the change when their polls end.
func (p *controlPlane) changeCA(action string) (err error) {
	if action == "rotate" {
		_, err = p.as(operator).RotateCA(p.w.ctx)
	} else {
		_, err = p.as(operator).RetireCA(p.w.ctx, api.RetireCARequest{Force: action == "force_retire"})
	}
	for _, m := range p.w.machines {
		m.expirePoll()
	}
	return err
}

// overdueInterval is how often a machine polls while its own clock says that its certificate is due for renewal.
const overdueInterval = time.Hour

// scheduleRenewal ends the agent's poll when its certificate is half through its life by the machine's clock,
// or expires by the control plane's. A real agent considers its certificate before each poll.
func (m *machine) scheduleRenewal() {
	w, c := m.w, m.node.Credentials.Identity.Certificate
	untilHalf := c.NotBefore.Add(c.NotAfter.Sub(c.NotBefore) / 2).Sub(m.now())
	if untilHalf <= 0 {
		untilHalf = overdueInterval
	}
	at := w.now.Add(min(untilHalf, c.NotAfter.Sub(w.plane.now())))
	if m.renewalAt.After(w.now) && !m.renewalAt.After(at) {
		return // the poll ends earlier anyway
	}
	m.renewalAt = at
	w.scheduleAt(at, func() {
		if q := m.poll; q != nil && m.renewalAt.Equal(at) {
			w.plane.checkTrust(q)
			w.plane.timeOutPoll(q)
		}
	})
}

// certificate returns the machine's certificate as the credentials of a request.
func (m *machine) certificate() httpapi.Credentials {
	return httpapi.Credentials{Certificate: m.node.Credentials.Identity.Certificate}
}

// isAccepted reports whether the control plane, which must be running, knows an agent key.
func (m *machine) isAccepted(key string) bool {
	_, err := m.w.plane.c.Authenticate(m.w.ctx, httpapi.Credentials{Bearer: key}, m.node.Address)
	return err == nil
}

// hasValidKey reports whether the control plane accepts the machine's agent key, or the next key of an
// unfinished rotation.
func (m *machine) hasValidKey() bool {
	saved := m.node.Credentials
	if saved.Next != nil && m.isAccepted(saved.Next.APIKey) {
		return true
	}
	return saved.Current.APIKey != "" && m.isAccepted(saved.Current.APIKey)
}

// checkReplacedKeys fails if the control plane accepts a key that a rotation has replaced. A restored database
// may do so until an operator has reviewed it.
func (m *machine) checkReplacedKeys() {
	if m.w.plane.c == nil || m.w.recovering {
		return
	}
	if slices.ContainsFunc(m.replacedKeys, m.isAccepted) {
		m.w.fail("a key of %s is valid although it was replaced", m.name)
	}
}

// reconnectTime is how long ago the last poll of a connected agent may have ended. The pause between two
// polls is a few seconds.
const reconnectTime = 10 * time.Second

// checkConnected fails unless a node's agent is polling at the end of a scenario, has finished all rotations,
// and has a key with which it could get another certificate. The API has checked the poll's certificate.
func (m *machine) checkConnected() {
	w, saved := m.w, m.node.Credentials
	m.checkReplacedKeys()
	if !m.on || m.isIsolated() {
		return
	}
	switch {
	case m.poll == nil && w.now.Sub(m.polledAt) > reconnectTime:
		w.fail("%s has not polled for %v", m.name, w.now.Sub(m.polledAt).Round(time.Second))
	case m.poll == nil: // the agent may be renewing its certificate
	case !saved.Identity.Valid(w.plane.now()):
		w.fail("%s polls with an expired certificate", m.name)
	}
	if saved.Next != nil {
		w.fail("%s has not finished the rotation of its key", m.name)
	}
	if !m.isAccepted(saved.Current.APIKey) {
		w.fail("the control plane rejects the key of %s", m.name)
	}
	if saved.Current.CA != string(w.plane.c.CA()) {
		w.fail("%s has not saved the current versions of the CA", m.name)
	}
}
