package control_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
)

// A booterRun simulates one booter process. A killed process stops reporting, and its
// successor knows nothing about its connections.
type booterRun struct {
	p    *testServer
	name string
	held []string
	// stopped marks the final report of a clean shutdown.
	stopped bool
}

func (p *testServer) newBooterRun(n int) *booterRun {
	return &booterRun{p: p, name: fmt.Sprintf("run-%d", n)}
}

// accept simulates a machine connecting to this process.
func (r *booterRun) accept(m *bareMachine) {
	r.p.Helper()
	a := m.announcement()
	a.Run = r.name
	_, err := r.p.enroll.Announce(r.p.Context(), a)
	r.p.ok(err)
	r.held = append(r.held, m.session)
	if r.p.registration(m.uuid).State == api.AwaitingSetup {
		r.p.ok(m.survey())
	}
}

// sendStatus reads the feed to its end and reports the open sessions.
func (r *booterRun) sendStatus() {
	r.p.Helper()
	f, err := r.p.booter.Feed(r.p.Context(), "b1", 0, 0)
	r.p.ok(err)
	r.p.ok(r.p.booter.ReportBooter(r.p.Context(), api.BooterStatus{Booter: "b1", Seq: f.Seq, Staged: []string{}, Run: r.name, Sessions: r.held, Stopped: r.stopped}))
}

func (m *bareMachine) approve() (api.SetupGrant, error) {
	ctx := m.p.Context()
	plan, err := m.p.admin.PlanSetup(ctx, m.uuid, api.SetupRequest{})
	if err != nil {
		return api.SetupGrant{}, err
	}
	return m.p.admin.ApproveSetup(ctx, m.uuid, api.SetupApproval{Plan: plan.Digest, Confirm: m.serial})
}

// reconnect opens a new connection without rebooting.
func (m *bareMachine) reconnect() { m.session = fmt.Sprintf("%032x", sessions.Add(1)) }

// TestBooterKilled kills the booter at each stage of a setup. An approval is rejected
// once it is known to be undeliverable, an earlier approval is valid only for its own
// connection, and messages give the real cause.
func TestBooterKilled(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		n := 0
		connectedMachine := func() (*bareMachine, *booterRun) {
			n++
			m, r := p.newBareMachine(n), p.newBooterRun(2*n)
			m.reportSighting()
			r.accept(m)
			r.sendStatus()
			if reason := p.registration(m.uuid).DisconnectReason; reason != "" {
				p.Fatalf("a connected machine has disconnect reason %s", reason)
			}
			return m, r
		}
		wantContains := func(what, text string, substrings ...string) {
			p.Helper()
			for _, w := range substrings {
				if !strings.Contains(text, w) {
					p.Errorf("%s: %q does not contain %q", what, text, w)
				}
			}
			if strings.Contains(text, "claimed this machine's name") {
				p.Errorf("%s wrongly reports an intruder: %q", what, text)
			}
		}

		// Killed before the approval; the booter returns before the machine does.
		m, _ := connectedMachine()
		next := p.newBooterRun(2*n + 1)
		next.sendStatus()
		wantContains("disconnect reason", p.registration(m.uuid).DisconnectReason, "booter b1 was restarted")
		_, err := m.approve()
		wantContains("approving", p.wantProblem(err, api.CodeConflict).Detail, "disconnected", "booter b1 was restarted", "Nothing was approved", "restart it")
		m.reconnect()
		next.accept(m)
		next.sendStatus()
		if _, err := m.approve(); err != nil || p.registration(m.uuid).DisconnectReason != "" {
			p.Errorf("approval after reconnecting: %v", err)
		}

		// Killed before the approval, but not yet detected.
		for name, scenario := range map[string]struct {
			come       func(m *bareMachine, r *booterRun)
			substrings []string
		}{
			"machine reconnects first": {func(m *bareMachine, r *booterRun) { m.reconnect(); r.accept(m) }, []string{"booter b1 was restarted", "nothing was run on it: approve again"}},
			"booter reports first":     {func(m *bareMachine, r *booterRun) { r.sendStatus(); m.reconnect(); r.accept(m) }, []string{"booter b1 was restarted", "nothing was run on the machine: approve again"}},
			"machine also reboots":     {func(m *bareMachine, r *booterRun) { m.boot(); r.accept(m) }, []string{"booter b1 was restarted", "after a reboot", "nothing was run on it"}},
		} {
			m, old := connectedMachine()
			grant := must(p, func(context.Context) (api.SetupGrant, error) { return m.approve() })
			bound := old.held[0]
			scenario.come(m, p.newBooterRun(2*n+1))
			r := p.registration(m.uuid)
			if r.State != api.AwaitingSetup {
				p.Errorf("%s: %s", name, r.State)
			}
			wantContains(name, r.LastSetupError, scenario.substrings...)
			// S4: neither connection gets the bundle.
			for _, s := range []string{bound, m.session} {
				_, err := p.booter.TakeBundle(p.Context(), m.uuid, api.TakeRequest{Epoch: grant.Epoch, Session: s})
				p.wantProblem(err, api.CodeConflict)
			}
			log := must(p, func(ctx context.Context) (api.InstallLog, error) {
				return p.admin.InstallLog(ctx, api.InstallQuery{ServerUUID: m.uuid})
			})
			if log.Outcome != api.InstallFailed || log.Reason != r.LastSetupError {
				p.Errorf("%s: install log has outcome %s, reason %q", name, log.Outcome, log.Reason)
			}
		}

		// An undeliverable approval is canceled immediately, without waiting for the
		// machine or the deadline.
		m, r := connectedMachine()
		must(p, func(context.Context) (api.SetupGrant, error) { return m.approve() })
		r.held, r.stopped = nil, true
		r.sendStatus()
		if reg := p.registration(m.uuid); reg.State != api.AwaitingSetup {
			p.Errorf("state after the booter stopped = %s", reg.State)
		} else {
			wantContains("stopped booter", reg.LastSetupError, "after the approval booter b1 was stopped", "nothing was run on the machine: approve again when it reconnects")
			wantContains("disconnect reason", reg.DisconnectReason, "booter b1 was stopped")
		}

		// Killed after the bundle was taken: a machine that reconnects without
		// rebooting continues, and the install log shows both events.
		m, _ = connectedMachine()
		grant := must(p, func(context.Context) (api.SetupGrant, error) { return m.approve() })
		b := m.openBundle(grant.Epoch)
		next = p.newBooterRun(2*n + 1)
		next.sendStatus()
		m.reconnect()
		next.accept(m)
		next.sendStatus()
		log := must(p, func(ctx context.Context) (api.InstallLog, error) {
			return p.admin.InstallLog(ctx, api.InstallQuery{ServerUUID: m.uuid})
		})
		for _, want := range []string{"disconnected from the boot bus: booter b1 was restarted", "reconnected to the boot bus"} {
			if !slices.ContainsFunc(log.Lines, func(l api.InstallLine) bool { return strings.Contains(l.Text, want) }) {
				p.Errorf("install log does not contain %q: %+v", want, log.Lines)
			}
		}
		p.ok(m.complete(b))

		// A takeover of a live connection is reported as an intruder.
		m, _ = connectedMachine()
		must(p, func(context.Context) (api.SetupGrant, error) { return m.approve() })
		r = p.newBooterRun(2 * n)
		m.boot()
		r.accept(m)
		if reason := p.registration(m.uuid).LastSetupError; !strings.Contains(reason, "claimed this machine's name") {
			p.Errorf("takeover with a running booter: %q", reason)
		}
	})
}

// A booter that never returns is detected by its silence.
func TestSilentBooter(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		m, r := p.newBareMachine(1), p.newBooterRun(1)
		m.reportSighting()
		r.accept(m)
		r.sendStatus()
		p.advance(store.BooterSilence - time.Second)
		p.ok(p.c.Expiry.Tick(p.Context()))
		if reason := p.registration(m.uuid).DisconnectReason; reason != "" {
			p.Errorf("disconnected too early: %s", reason)
		}
		p.advance(2 * time.Second)
		p.ok(p.c.Expiry.Tick(p.Context()))
		if reason := p.registration(m.uuid).DisconnectReason; !strings.Contains(reason, "has not reported for 45s") {
			p.Errorf("disconnect reason = %q", reason)
		}
		_, err := m.approve()
		if d := p.wantProblem(err, api.CodeConflict).Detail; !strings.Contains(d, "has not reported") {
			p.Errorf("%s", d)
		}
		// A report older than the machine's announcement does not affect the machine.
		m.reconnect()
		r.accept(m)
		p.ok(p.booter.ReportBooter(p.Context(), api.BooterStatus{Booter: "b1", Seq: 1, Staged: []string{}, Run: "run-0"}))
		if reason := p.registration(m.uuid).DisconnectReason; reason != "" {
			p.Errorf("disconnected by an old report: %s", reason)
		}
		bs := must(p, p.admin.Booters)
		if len(bs) != 1 || bs[0].Sessions != nil {
			p.Errorf("the booter list exposes sessions: %+v", bs)
		}
		// A booter can be removed only after 45 seconds of silence.
		p.wantProblem(p.admin.RemoveBooter(p.Context(), "b1"), api.CodeConflict)
		p.advance(store.BooterSilence)
		m.reconnect() // otherwise the expiry loop may end its session first
		r.accept(m)
		p.ok(p.admin.RemoveBooter(p.Context(), "b1"))
		if reason := p.registration(m.uuid).DisconnectReason; !strings.Contains(reason, "booter b1, which held its connection, was removed") {
			p.Errorf("disconnect reason after removing the booter = %q", reason)
		}
		r.sendStatus()
		m.reconnect()
		r.accept(m)
		if bs := must(p, p.admin.Booters); len(bs) != 1 || p.registration(m.uuid).DisconnectReason != "" {
			p.Errorf("the booter did not register again: %+v", bs)
		}
		// After a control plane restart, no machine is disconnected and no booter can
		// be removed until booters have had time to report.
		p.ok(p.c.Close())
		p.advance(time.Hour)
		p.start()
		p.login()
		p.ok(p.c.Expiry.Tick(p.Context()))
		if reason := p.registration(m.uuid).DisconnectReason; reason != "" {
			p.Errorf("after a restart of the control plane: %s", reason)
		}
		if d := p.wantProblem(p.admin.RemoveBooter(p.Context(), "b1"), api.CodeConflict).Detail; !strings.Contains(d, "needs 45s to learn") {
			p.Errorf("removing after a restart: %s", d)
		}
	})
}
