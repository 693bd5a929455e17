//go:build linux

package main

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/enrolltoken"
)

// A simulatedHost implements agent.Link without a machine. Every apply succeeds.
type simulated struct {
	f        *fleet
	n        int
	power    context.Context
	boots    int
	on       time.Time
	nodeID   string
	key      string
	identity credential.Identity
	line     *client.Client

	held                agent.PersistedState
	owned               []resource.Owned
	mirrored, described bool
	runs                int64 // module version last applied

	asked    atomic.Int64 // when its last poll was sent, in Unix nanoseconds
	reported atomic.Int64 // module version last reported
}

// enroll issues a token and redeems it.
func (h *simulated) enrol(ctx context.Context) error {
	issued, err := h.f.m.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
	if err != nil {
		return err
	}
	t, err := enrolltoken.Decode(issued.Token)
	if err != nil {
		return err
	}
	reply, err := h.f.anyone.Enroll(ctx, api.EnrollRequest{
		TokenID: t.ID, Secret: base64.RawURLEncoding.EncodeToString(t.Secret), Nonce: fmt.Sprintf("%032x", h.n),
		ServerUUID: h.uuid(), Hostname: h.hostname(), Sysinfo: h.sysinfo(),
	})
	h.nodeID, h.key = reply.NodeID, reply.APIKey
	h.boot()
	return err
}

func (h *simulated) uuid() string     { return fmt.Sprintf("6d757374-6572-4000-8000-%012x", h.n) }
func (h *simulated) hostname() string { return fmt.Sprintf("host%05d", h.n) }
func (h *simulated) sysinfo() []byte {
	return fmt.Appendf(nil, `{"UUID":%q,"Serial Number":"B-%d"}`, h.uuid(), h.n)
}

func (h *simulated) Moment() agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: fmt.Sprint("boot ", h.boots), Up: time.Since(h.on)}
}
func (h *simulated) Rand() float64                        { return rand.Float64() }
func (h *simulated) Log(string)                           {}
func (h *simulated) Node() string                         { return h.identity.NodeID() }
func (h *simulated) Load() (agent.PersistedState, error)  { return h.held, nil }
func (h *simulated) Save(held agent.PersistedState) error { h.held = held; return nil }
func (h *simulated) LedgerLost() (bool, error)            { return false, nil }
func (h *simulated) Reboot() error                        { return errors.New("reboot is not supported") }
func (h *simulated) DeleteIdentity() error                { return errors.New("retirement is not supported") }
func (h *simulated) Recover() error                       { return nil }
func (h *simulated) MarkProven() error                    { return nil }
func (h *simulated) Updated() bool                        { return false }

// boot resets the host's volatile state, as a reboot does.
func (h *simulated) boot() {
	if h.line != nil {
		h.line.Close()
	}
	h.line, h.mirrored, h.described = nil, false, false
	h.boots++
	h.on = time.Now()
}

func (h *simulated) Pause(d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-h.power.Done():
		return h.power.Err()
	}
}

func (h *simulated) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	now := time.Now()
	r := resource.Report{Generation: d.Generation, Trigger: trigger, Started: now, Finished: now, Version: api.Build, Outcome: resource.OutcomeOK}
	h.owned, h.mirrored, h.runs = nil, false, 0
	for _, x := range d.Resources {
		r.Lines = append(r.Lines, resource.Line{Ref: x.Ref(), Outcome: resource.OutcomeOK, Action: "created"})
		h.owned = append(h.owned, resource.Owned{Ref: x.Ref(), Origin: resource.OriginCreated, Since: now, Generation: d.Generation})
		text, err := x.File.Text(nil)
		if err != nil {
			return r, err
		}
		if _, version, any := strings.Cut(text, "version = "); any {
			fmt.Sscan(version, &h.runs)
		}
	}
	return r, nil
}

// Certify obtains a certificate once. It and the key pair survive a power loss.
func (h *simulated) Certify(_, _ bool) (err error) {
	if h.line != nil {
		return nil
	}
	if h.identity.Certificate == nil {
		if err := h.certify(); err != nil {
			return err
		}
	}
	h.line, err = h.f.m.Client("", client.Trust{CA: h.f.m.CA, Pair: h.identity.TLS()})
	return err
}

func (h *simulated) certify() (err error) {
	if h.identity, err = credential.NewIdentity(); err != nil {
		return err
	}
	var q api.CertificateRequest
	if q.CSR, err = h.identity.Request(); err != nil {
		return err
	}
	return h.byKey(func(c *client.Client) error {
		signed, err := timed(h.f, func() (api.Certificate, error) { return c.LinkCertificate(h.power, q) })
		if err != nil {
			return err
		}
		h.identity, err = h.identity.WithPEM(signed.Certificate)
		return err
	})
}

// withAgentKey makes a call with the agent key, on a separate connection.
func (h *simulated) byKey(call func(c *client.Client) error) error {
	c, err := h.f.m.Client(h.key, client.Trust{CA: h.f.m.CA})
	if err != nil {
		return err
	}
	defer c.Close()
	return call(c)
}

// Describe sends the sysinfo and profile once per boot.
func (h *simulated) Describe() error {
	if h.described {
		return nil
	}
	if err := h.byKey(func(c *client.Client) error {
		_, err := timed(h.f, func() (api.Registration, error) {
			return c.Refresh(h.power, api.RefreshRequest{Hostname: h.hostname(), Sysinfo: h.sysinfo(), Version: api.Build})
		})
		return err
	}); err != nil {
		return err
	}
	p := api.Profile{Profile: json.RawMessage(`{"arch":"amd64","os":"debian","service_manager":"systemd","package_manager":"apt"}`)}
	_, err := timed(h.f, func() (struct{}, error) { return struct{}{}, h.line.LinkProfile(h.power, p) })
	h.described = err == nil
	return err
}

func (h *simulated) Mirror() error {
	if h.mirrored || h.owned == nil {
		return nil
	}
	_, err := timed(h.f, func() (struct{}, error) { return struct{}{}, h.line.SetLinkOwned(h.power, h.owned) })
	h.mirrored = err == nil
	return err
}

// Expunged returns false. Expunging is not measured, because the agent's cleanup puts
// no load on the control plane.
func (h *simulated) Expunged(string) bool { return false }

// Health reports nothing, because the benchmark module has no health checks.
func (h *simulated) Health() error       { return nil }
func (h *simulated) TakeTrigger() string { return "" }

func (h *simulated) Report(r resource.Report) error {
	_, err := timed(h.f, func() (struct{}, error) { return struct{}{}, h.line.LinkReport(h.power, r) })
	if err == nil {
		h.reported.Store(h.runs)
	}
	return err
}

func (h *simulated) Next(holds int64) (api.LinkResponse, error) {
	ctx := httptrace.WithClientTrace(h.power, &httptrace.ClientTrace{WroteRequest: func(w httptrace.WroteRequestInfo) {
		if w.Err == nil {
			h.asked.Store(time.Now().UnixNano())
		}
	}})
	a, err := h.line.LinkNext(ctx, api.LinkPoll{CurrentGeneration: holds, Version: api.Build, Capability: api.Capability, BootID: h.Moment().Boot})
	if err != nil {
		h.f.unanswered.Add(1)
	}
	return a, err
}
