package scenario

import (
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// A transport implements sim.Transport over the simulated network.
type transport struct{ *machine }

// callCertificate names the call that requests a certificate, authenticating with the agent key.
const callCertificate = "certificate"

// callKey names the call that requests the next agent key.
const callKey = "key"

func (l transport) Call(name string, in, out any) error {
	if name == sim.CallDigests && l.lying {
		return nil // the scenario step "lie" has sent false digests for this agent; keep them in effect
	}
	credentials := httpapi.Credentials{Certificate: l.identity.Certificate}
	if name == sim.CallRefresh {
		credentials = httpapi.Credentials{Bearer: l.key}
	}
	return l.call(name, in, out, credentials)
}

// call sends a request over the simulated network, and blocks the agent until the reply arrives or
// times out. It decodes the reply into out, unless out is nil.
func (m *machine) call(name string, in, out any, credentials httpapi.Credentials) error {
	text, err := json.Marshal(in)
	if err != nil {
		return err
	}
	r := m.wait(request{call: name, body: text, credentials: credentials})
	if r.err != nil {
		return r.err
	}
	if out == nil {
		return nil
	}
	return json.Unmarshal(r.body, out)
}

// Certify implements sim.Transport. It first finishes a key rotation that was interrupted.
func (l transport) Certify(renew, rekey bool) error {
	m := l.machine
	now := m.w.now.Add(m.skew)
	if m.nextKey != "" {
		return l.activateNextKey()
	}
	isForced := renew || rekey
	if !isForced && m.identity.Fresh(now) {
		return nil
	}
	if rekey && m.identity.Valid(now) {
		return l.rekey()
	}
	id := m.identity
	if id.Key == nil {
		var err error
		if id, err = credential.NewIdentity(); err != nil {
			return err
		}
	}
	err := l.requestCertificate(id, m.key)
	if err != nil && m.identity.Valid(now) && !isForced {
		return nil // the old certificate is still valid, so the renewal can be retried later
	}
	return err
}

func (l transport) Node() string { return l.identity.NodeID() }

func (l transport) Expunged(tombstone string) bool {
	return credential.VerifyTombstone(l.w.plane.ca, l.key, tombstone) || credential.VerifyTombstone(l.w.plane.ca, l.nextKey, tombstone)
}

// callStopped names the call that confirms that an expunged machine's workloads have stopped.
const callStopped = "stopped"

func (l transport) ConfirmStopped() (r api.StopReceipt, err error) {
	err = l.call(callStopped, api.StopConfirmation{APIKey: l.key}, &r, httpapi.Credentials{})
	if l.nextKey != "" && api.IsCode(err, api.CodeUnauthenticated) {
		err = l.call(callStopped, api.StopConfirmation{APIKey: l.nextKey}, &r, httpapi.Credentials{})
	}
	return r, err
}

func (l transport) PowerOff() error {
	if !l.fleetOwned {
		l.w.fail("%s powered itself off, but it is a shared machine", l.name)
	}
	l.w.scheduleAfter(time.Second, l.powerOff)
	return nil
}

func (l transport) DeleteIdentity() error {
	l.identity, l.key = credential.Identity{}, ""
	return nil
}

func (l transport) Reboot() error {
	m := l.machine
	m.w.scheduleAfter(time.Second, func() {
		if !m.forcedReboot && m.on {
			m.w.invariants.checkReboot(m)
		}
		m.forcedReboot = false
		m.powerOff()
		m.w.scheduleAfter(time.Minute, m.powerOn)
	})
	return nil
}

func (l transport) Sleep(d time.Duration) error {
	l.wait(request{sleep: d})
	return nil
}

func (l transport) Moment() agent.Moment {
	return agent.Moment{Wall: l.w.now.Add(l.skew), Boot: fmt.Sprint(l.name, " ", l.boots), Up: l.w.now.Sub(l.poweredOnAt)}
}

func (l transport) Rand() float64 { return l.w.rng.Float64() }

func (l transport) Log(text string) { l.w.logf("%s logs: %s", l.name, l.w.replaceIDs(text)) }
