package machines_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// A booterRun simulates one booter process. A killed process stops reporting, and its
// successor knows nothing about its connections.
type booterRun struct {
	p    *Server
	name string
	held []string
	// stopped marks the final report of a clean shutdown.
	stopped bool
}

func newBooterRun(p *Server, n int) *booterRun {
	return &booterRun{p: p, name: fmt.Sprintf("run-%d", n)}
}

// accept simulates a machine connecting to this process.
func (r *booterRun) accept(m *BareMachine) {
	r.p.Helper()
	a := m.Announcement()
	a.Run = r.name
	_, err := r.p.Enroll.Announce(r.p.Context(), a)
	r.p.OK(err)
	r.held = append(r.held, m.Session)
	if r.p.Registration(m.UUID).State == api.AwaitingSetup {
		r.p.OK(m.Survey())
	}
}

// sendStatus reads the feed to its end and reports the open sessions.
func (r *booterRun) sendStatus() {
	r.p.Helper()
	f, err := r.p.Booter.Feed(r.p.Context(), "b1", 0, 0)
	r.p.OK(err)
	r.p.OK(r.p.Booter.ReportBooter(r.p.Context(), api.BooterStatus{Booter: "b1", Seq: f.Seq, Staged: []string{}, Run: r.name, Sessions: r.held, Stopped: r.stopped}))
}

func approve(m *BareMachine) (api.SetupGrant, error) {
	ctx := m.Server.Context()
	plan, err := m.Server.Admin.PlanSetup(ctx, m.UUID, api.SetupRequest{})
	if err != nil {
		return api.SetupGrant{}, err
	}
	return m.Server.Admin.ApproveSetup(ctx, m.UUID, api.SetupApproval{Plan: plan.Digest, Confirm: m.Serial})
}

// reconnect opens a new connection without rebooting.
func reconnect(m *BareMachine) { m.Session = NewSessionID() }

// TestBooterKilled kills the booter at each stage of a setup. An approval is rejected
// once it is known to be undeliverable, an earlier approval is valid only for its own
// connection, and messages give the real cause.
func TestBooterKilled(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		n := 0
		connectedMachine := func() (*BareMachine, *booterRun) {
			n++
			m, r := p.NewBareMachine(n), newBooterRun(p, 2*n)
			m.ReportSighting()
			r.accept(m)
			r.sendStatus()
			if reason := p.Registration(m.UUID).DisconnectReason; reason != "" {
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
		next := newBooterRun(p, 2*n+1)
		next.sendStatus()
		wantContains("disconnect reason", p.Registration(m.UUID).DisconnectReason, "booter b1 was restarted")
		_, err := approve(m)
		wantContains("approving", p.WantProblem(err, api.CodeConflict).Detail, "disconnected", "booter b1 was restarted", "Nothing was approved", "restart it")
		reconnect(m)
		next.accept(m)
		next.sendStatus()
		if _, err := approve(m); err != nil || p.Registration(m.UUID).DisconnectReason != "" {
			p.Errorf("approval after reconnecting: %v", err)
		}

		// Killed before the approval, but not yet detected.
		for name, scenario := range map[string]struct {
			come       func(m *BareMachine, r *booterRun)
			substrings []string
		}{
			"machine reconnects first": {func(m *BareMachine, r *booterRun) { reconnect(m); r.accept(m) }, []string{"booter b1 was restarted", "nothing was written to its disks: approve again"}},
			"booter reports first":     {func(m *BareMachine, r *booterRun) { r.sendStatus(); reconnect(m); r.accept(m) }, []string{"booter b1 was restarted", "nothing was run on the machine: approve again"}},
			"machine also reboots":     {func(m *BareMachine, r *booterRun) { m.Boot(); r.accept(m) }, []string{"booter b1 was restarted", "nothing was written to its disks"}},
		} {
			m, old := connectedMachine()
			grant := MustCall(p, func(context.Context) (api.SetupGrant, error) { return approve(m) })
			bound := old.held[0]
			scenario.come(m, newBooterRun(p, 2*n+1))
			r := p.Registration(m.UUID)
			if r.State != api.AwaitingSetup {
				p.Errorf("%s: %s", name, r.State)
			}
			wantContains(name, r.LastSetupError, scenario.substrings...)
			// S4: neither connection gets the bundle.
			for _, s := range []string{bound, m.Session} {
				_, err := p.Booter.TakeBundle(p.Context(), m.UUID, api.TakeRequest{Attempt: grant.Attempt, Session: s})
				p.WantProblem(err, api.CodeConflict)
			}
			log := MustCall(p, func(ctx context.Context) (api.InstallLog, error) {
				return p.Admin.InstallLog(ctx, api.InstallQuery{ServerUUID: m.UUID})
			})
			if log.Outcome != api.InstallFailed || log.Reason != r.LastSetupError {
				p.Errorf("%s: install log has outcome %s, reason %q", name, log.Outcome, log.Reason)
			}
		}

		// An undeliverable approval is canceled immediately, without waiting for the
		// machine or the deadline.
		m, r := connectedMachine()
		MustCall(p, func(context.Context) (api.SetupGrant, error) { return approve(m) })
		r.held, r.stopped = nil, true
		r.sendStatus()
		if reg := p.Registration(m.UUID); reg.State != api.AwaitingSetup {
			p.Errorf("state after the booter stopped = %s", reg.State)
		} else {
			wantContains("stopped booter", reg.LastSetupError, "after the approval booter b1 was stopped", "nothing was run on the machine: approve again when it reconnects")
			wantContains("disconnect reason", reg.DisconnectReason, "booter b1 was stopped")
		}

		// Killed after the bundle was taken: a machine that reconnects without
		// rebooting continues, and the install log shows both events.
		m, _ = connectedMachine()
		grant := MustCall(p, func(context.Context) (api.SetupGrant, error) { return approve(m) })
		b := m.OpenBundle(grant.Attempt)
		next = newBooterRun(p, 2*n+1)
		next.sendStatus()
		reconnect(m)
		next.accept(m)
		next.sendStatus()
		log := MustCall(p, func(ctx context.Context) (api.InstallLog, error) {
			return p.Admin.InstallLog(ctx, api.InstallQuery{ServerUUID: m.UUID})
		})
		for _, want := range []string{"disconnected from the boot bus: booter b1 was restarted", "reconnected to the boot bus"} {
			if !slices.ContainsFunc(log.Lines, func(l api.InstallLine) bool { return strings.Contains(l.Text, want) }) {
				p.Errorf("install log does not contain %q: %+v", want, log.Lines)
			}
		}
		p.OK(m.Complete(b))

		// A takeover of a live connection is reported as an intruder.
		m, _ = connectedMachine()
		MustCall(p, func(context.Context) (api.SetupGrant, error) { return approve(m) })
		r = newBooterRun(p, 2*n)
		m.Boot()
		r.accept(m)
		if reason := p.Registration(m.UUID).LastSetupError; !strings.Contains(reason, "claimed this machine's name") {
			p.Errorf("takeover with a running booter: %q", reason)
		}
	})
}

// A booter that never returns is detected by its silence.
func TestSilentBooter(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m, r := p.NewBareMachine(1), newBooterRun(p, 1)
		m.ReportSighting()
		r.accept(m)
		r.sendStatus()
		p.Advance(api.BooterSilence - time.Second)
		p.OK(p.Control.Expiry.Tick(p.Context()))
		if reason := p.Registration(m.UUID).DisconnectReason; reason != "" {
			p.Errorf("disconnected too early: %s", reason)
		}
		p.Advance(2 * time.Second)
		p.OK(p.Control.Expiry.Tick(p.Context()))
		if reason := p.Registration(m.UUID).DisconnectReason; !strings.Contains(reason, "has not reported for 45s") {
			p.Errorf("disconnect reason = %q", reason)
		}
		_, err := approve(m)
		if d := p.WantProblem(err, api.CodeConflict).Detail; !strings.Contains(d, "has not reported") {
			p.Errorf("%s", d)
		}
		// A report older than the machine's announcement does not affect the machine.
		reconnect(m)
		r.accept(m)
		p.OK(p.Booter.ReportBooter(p.Context(), api.BooterStatus{Booter: "b1", Seq: 1, Staged: []string{}, Run: "run-0"}))
		if reason := p.Registration(m.UUID).DisconnectReason; reason != "" {
			p.Errorf("disconnected by an old report: %s", reason)
		}
		bs := MustCall(p, p.Admin.Booters)
		if len(bs) != 1 || bs[0].Sessions != nil {
			p.Errorf("the booter list exposes sessions: %+v", bs)
		}
		// A booter can be removed only after 45 seconds of silence.
		p.WantProblem(p.Admin.RemoveBooter(p.Context(), "b1"), api.CodeConflict)
		p.Advance(api.BooterSilence)
		reconnect(m) // otherwise the expiry loop may end its session first
		r.accept(m)
		p.OK(p.Admin.RemoveBooter(p.Context(), "b1"))
		p.WantProblem(ErrorOf(p.Admin.Registration(p.Context(), m.UUID)), api.CodeNotFound) // nobody had approved it
		p.JoinFirstBooter()
		m.ReportSighting()
		r.sendStatus()
		reconnect(m)
		r.accept(m)
		if bs := MustCall(p, p.Admin.Booters); len(bs) != 1 || p.Registration(m.UUID).DisconnectReason != "" {
			p.Errorf("the booter did not register again: %+v", bs)
		}
		// After a control plane restart, no machine is disconnected and no booter can
		// be removed until booters have had time to report.
		p.OK(p.Control.Close())
		p.Advance(time.Hour)
		p.Start()
		p.Login()
		p.OK(p.Control.Expiry.Tick(p.Context()))
		if reason := p.Registration(m.UUID).DisconnectReason; reason != "" {
			p.Errorf("after a restart of the control plane: %s", reason)
		}
		if d := p.WantProblem(p.Admin.RemoveBooter(p.Context(), "b1"), api.CodeConflict).Detail; !strings.Contains(d, "needs 45s to learn") {
			p.Errorf("removing after a restart: %s", d)
		}
	})
}
