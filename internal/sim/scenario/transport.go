package scenario

import (
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// A transport implements sim.Transport over the simulated network.
type line struct{ *machine }

// callCertificate requests a certificate, authenticating with the agent key.
const callCertificate = "certificate"

// callKey requests the next agent key.
const callKey = "key"

func (l line) Call(what string, in, out any) error {
	proof := httpapi.Credentials{Certificate: l.identity.Certificate}
	if what == sim.CallRefresh {
		proof = httpapi.Credentials{Bearer: l.key}
	}
	return l.call(what, in, out, proof)
}

func (m *machine) call(what string, in, out any, proof httpapi.Credentials) error {
	text, err := json.Marshal(in)
	if err != nil {
		return err
	}
	r := m.wait(ask{what: what, text: text, proof: proof})
	if r.err != nil || out == nil {
		return r.err
	}
	return json.Unmarshal(r.text, out)
}

func (l line) Certify(anew, rekey bool) error {
	m := l.machine
	now := m.w.now.Add(m.skew)
	if !anew && !rekey && m.nextKey == "" && m.identity.Fresh(now) {
		return nil
	}
	if m.nextKey != "" {
		return l.takeNext()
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
	err := l.certified(id, m.key)
	if err != nil && m.identity.Valid(now) && !anew && !rekey {
		return nil // the renewal is retried later
	}
	return err
}

func (l line) Node() string { return l.identity.NodeID() }

func (l line) Expunged(tombstone string) bool {
	return credential.VerifyTombstone(l.w.plane.ca, l.key, tombstone) || credential.VerifyTombstone(l.w.plane.ca, l.nextKey, tombstone)
}

func (l line) DeleteIdentity() error {
	l.identity, l.key = credential.Identity{}, ""
	return nil
}

func (l line) Reboot() error {
	m := l.machine
	m.w.after(time.Second, func() {
		m.powerOff()
		m.w.after(time.Minute, m.powerOn)
	})
	return nil
}

func (l line) Sleep(d time.Duration) error { l.wait(ask{sleep: d}); return nil }

func (l line) Moment() agent.Moment {
	return agent.Moment{Wall: l.w.now.Add(l.skew), Boot: fmt.Sprint(l.name, " ", l.boots), Up: l.w.now.Sub(l.since)}
}

func (l line) Rand() float64 { return l.w.dice.Float64() }

func (l line) Log(text string) { l.w.say("%s logs: %s", l.name, l.w.named(text)) }
