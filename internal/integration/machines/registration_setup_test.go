package machines_test

import (
	"context"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/ticket"
)

// TestNetbootToNode follows a bare machine from power-on to node, from the view of
// every participant.
func TestNetbootToNode(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.WithViewer()
		img := p.AddBootImage()
		m := p.NewBareMachine(1)

		// Seen by DHCP: the machine gets the lowest free address.
		rec := m.ReportSighting()
		if rec.State != api.Enrolling || rec.Address != "10.77.0.100" || rec.Networking == nil || rec.Networking.Address != "10.77.0.100/24" {
			p.Fatalf("sighted: %+v", rec)
		}
		feed, err := p.Booter.Feed(ctx, "b1", 0, 0)
		p.OK(err)
		if len(feed.Records) != 1 || feed.Policy == nil || feed.Policy.EnrollmentImage.Digest != img.Digest || len(feed.Installs) != 0 {
			p.Fatalf("feed: %+v", feed)
		}

		// Announced: nothing can be approved before the survey.
		a, err := m.Announce()
		p.OK(err)
		if a.State != api.AwaitingSetup || !a.Survey {
			p.Fatalf("announced: %+v", a)
		}
		_, err = p.Admin.PlanSetup(ctx, m.UUID, api.SetupRequest{})
		p.WantProblem(err, api.CodeConflict)
		p.OK(m.Survey())
		r := p.Registration(m.UUID)
		if r.Serial != m.Serial || len(r.Disks) != 2 || r.SurveyedAt == nil || r.EnrollmentMethod != api.EnrollByNetboot || r.BoundKeyID != "" {
			p.Fatalf("surveyed: %+v", r)
		}
		if strings.Contains(string(r.Sysinfo), BootPassword) {
			p.Errorf("sysinfo contains the bus password: %s", r.Sysinfo)
		}

		// Planned: the plan lists exactly these disks and changes no state.
		before := p.AuditHead()
		plan := MustCall(p, func(ctx context.Context) (api.SetupPlan, error) {
			return p.Viewer.PlanSetup(ctx, m.UUID, api.SetupRequest{})
		})
		if len(plan.Members()) != 2 || plan.Members()[0].Serial != "D1-0" || plan.Layout != "mirror" || plan.Digest != setup.PlanDigest(plan) || plan.Image == nil || plan.Image.Digest != img.Digest {
			p.Fatalf("plan: %+v", plan)
		}
		if p.AuditHead() != before {
			p.Error("planning changed state")
		}

		// Approved: only by an operator, for the reviewed plan, with the right serial
		// number.
		right := api.SetupApproval{Plan: plan.Digest, Confirm: m.Serial}
		for _, c := range []struct {
			name string
			call func() error
			code api.Code
		}{
			{"a full key", func() error { _, err := p.Full.ApproveSetup(ctx, m.UUID, right); return err }, api.CodeForbidden},
			{"a viewer", func() error { _, err := p.Viewer.ApproveSetup(ctx, m.UUID, right); return err }, api.CodeForbidden},
			{"nobody", func() error { _, err := p.Anonymous.ApproveSetup(ctx, m.UUID, right); return err }, api.CodeUnauthenticated},
			{"another plan", func() error {
				w := right
				w.Plan = "sha256:" + strings.Repeat("0", 64)
				_, err := p.Admin.ApproveSetup(ctx, m.UUID, w)
				return err
			}, api.CodeConflict},
			{"changed request with the reviewed digest", func() error {
				w := right
				w.Layout = "single"
				_, err := p.Admin.ApproveSetup(ctx, m.UUID, w)
				return err
			}, api.CodeConflict},
			{"another serial", func() error {
				w := right
				w.Confirm = "SN-9999"
				_, err := p.Admin.ApproveSetup(ctx, m.UUID, w)
				return err
			}, api.CodeInvalid},
			{"take before approval", func() error { _, err := m.TakeBundle(1); return err }, api.CodeConflict},
		} {
			if err := c.call(); !api.IsCode(err, c.code) {
				p.Errorf("%s: %v, want %s", c.name, err, c.code)
			}
		}
		if p.AuditHead() != before {
			p.Error("a rejected approval changed state")
		}
		grant := MustCall(p, func(ctx context.Context) (api.SetupGrant, error) { return p.Admin.ApproveSetup(ctx, m.UUID, right) })
		if grant.Attempt != 1 || !grant.Deadline.Equal(p.Clock().Add(api.SetupDeadline)) || grant.OperationID == "" || grant.Registration.State != api.SettingUp {
			p.Fatalf("granted: %+v", grant)
		}
		_, err = p.Admin.ApproveSetup(ctx, m.UUID, right)
		p.WantProblem(err, api.CodeConflict)

		// Taken: once, by attempt and session, sealed to the machine.
		feed, err = p.Booter.Feed(ctx, "b1", feed.Seq, 0)
		p.OK(err)
		if len(feed.Installs) != 1 || feed.Installs[0].Session != m.Session || feed.Installs[0].Attempt != 1 || feed.Installs[0].Taken || feed.Installs[0].OperationID != grant.OperationID {
			p.Fatalf("installs: %+v", feed.Installs)
		}
		_, err = m.TakeBundle(2)
		p.WantProblem(err, api.CodeConflict)
		_, err = p.Booter.TakeBundle(ctx, m.UUID, api.TakeRequest{Attempt: 1, Session: strings.Repeat("f", 32)})
		p.WantProblem(err, api.CodeConflict)
		b := m.OpenBundle(grant.Attempt)
		if b.URL != p.Control.URL() || b.CA != string(p.Control.CA()) || b.ServerUUID != m.UUID || b.Plan != plan.Digest {
			p.Fatalf("bundle belongs to another setup: %s %s %s", b.URL, b.ServerUUID, b.Plan)
		}
		_, err = m.TakeBundle(grant.Attempt)
		p.WantProblem(err, api.CodeConflict)

		// Complete: needs a valid proof, and is idempotent.
		forged := api.SetupOutcome{Attempt: 1, Session: m.Session, Proof: setup.Proof(make([]byte, 32), m.UUID, 1), MACs: []string{m.MAC}}
		if err := p.Booter.SetupComplete(ctx, m.UUID, forged); err == nil {
			p.Error("a forged proof was accepted")
		}
		p.OK(m.Complete(b))
		p.OK(m.Complete(b))
		r, rec = p.Registration(m.UUID), bootRecord(p, m.MAC)
		if r.State != api.Approved || r.NodeID == "" || r.BoundKeyID == "" {
			p.Errorf("complete: %+v", r)
		}
		if rec.State != api.Enrolled || rec.ServerUUID != m.UUID || rec.AssignedImage == nil || rec.AssignedImage.Digest != img.Digest {
			p.Errorf("record: %+v", rec)
		}
		nodes := MustList(p, p.Viewer.Nodes)
		if len(nodes) != 1 || nodes[0].ServerUUID != m.UUID || nodes[0].ID != r.NodeID {
			p.Errorf("nodes: %+v", nodes)
		}

		// Booted from its own pool: the machine refreshes and sends heartbeats.
		host := p.Anonymous.WithToken(b.APIKey)
		r, err = host.Refresh(ctx, api.RefreshRequest{Attempt: b.Attempt, Sysinfo: m.Sysinfo(), Version: "1"})
		p.OK(err)
		if r.State != api.Approved || r.RefreshedAt == nil {
			p.Errorf("refreshed: %+v", r)
		}
		beat, err := host.Heartbeat(ctx, api.Heartbeat{Version: "1"})
		p.OK(err)
		if beat.NextSeconds < 20 || beat.NextSeconds > 60 {
			p.Errorf("next heartbeat in %d s", beat.NextSeconds)
		}
		found := false
		for _, e := range MustCall(p, func(ctx context.Context) ([]api.AuditEntry, error) {
			return api.All(ctx, p.Admin.Audit, api.AuditFilter{Subject: "registration/" + m.UUID})
		}) {
			found = found || strings.Contains(string(e.Detail), grant.OperationID)
		}
		if !found {
			p.Error("the operation is not in the audit")
		}

		// Disabled: the next request fails.
		MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.TransitionRegistration(ctx, m.UUID, "disable")
		})
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.WantProblem(err, api.CodeUnauthenticated)
		checkNoLeaks(p)
	})
}

// checkNoLeaks searches the audit log, the log, the registrations and the state files
// for known secrets.
func checkNoLeaks(p *Server) {
	p.Helper()
	p.AddSecrets(BootPassword)
	audit, err := json.Marshal(MustCall(p, func(ctx context.Context) ([]api.AuditEntry, error) {
		return api.All(ctx, p.Admin.Audit, api.AuditFilter{})
	}))
	p.OK(err)
	p.CheckNoSecrets("the audit log", string(audit))
	p.CheckNoSecrets("the log", p.Logged.String())
	regs, err := json.Marshal(MustCall(p, func(ctx context.Context) ([]api.Registration, error) {
		return api.All(ctx, p.Admin.Registrations, api.RegistrationFilter{})
	}))
	p.OK(err)
	p.CheckNoSecrets("the list of registrations", string(regs))
	p.Control.Close()
	p.WalkStateFiles(p.CheckNoSecrets)
}

// Every kind of setup failure returns the machine to awaiting_setup, leaves no valid
// key and allows a second attempt.
func TestFailedInstallsCanBeRetried(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		n := 0
		for _, c := range []struct {
			name   string
			taken  bool
			end    func(m *BareMachine, attempt int64) error
			reason string
		}{
			{"the script failed", true, func(m *BareMachine, attempt int64) error {
				return p.Booter.SetupFailed(ctx, m.UUID, api.SetupOutcome{Attempt: attempt, Session: m.Session, Reason: "zpool create: no such device " + strings.Repeat("x", 600)})
			}, "zpool create"},
			{"an impostor came before the take", false, func(m *BareMachine, _ int64) error {
				return p.Enroll.SessionChanged(ctx, m.UUID, api.SessionChange{Session: strings.Repeat("e", 32), MAC: m.MAC, Source: "10.77.0.66", Reason: "took the queue name over"})
			}, "10.77.0.66"},
			{"another key announced itself after the take", true, func(m *BareMachine, _ int64) error {
				m.Boot()
				_, err := m.Announce()
				return err
			}, "10.77.0."},
			{"the deadline passed", true, func(*BareMachine, int64) error {
				p.Advance(api.SetupDeadline + time.Second)
				return p.Control.Expiry.Tick(ctx)
			}, ""},
			{"the deadline passed before the take", false, func(*BareMachine, int64) error {
				p.Advance(api.SetupDeadline + time.Second)
				return p.Control.Expiry.Tick(ctx)
			}, ""},
		} {
			n++
			m := p.NewBareMachine(n)
			grant := m.StartSetup()
			var b setup.Bundle
			if c.taken {
				b = m.OpenBundle(grant.Attempt)
			}
			p.OK(c.end(m, grant.Attempt))
			r := p.Registration(m.UUID)
			if r.State != api.AwaitingSetup || r.LastSetupError == "" || !strings.Contains(r.LastSetupError, c.reason) || len(r.LastSetupError) > 512 ||
				r.BoundKeyID != "" || r.SetupDeadline != nil || r.BundleTaken {
				p.Errorf("%s: %+v", c.name, r)
			}
			if c.taken {
				_, err := p.Anonymous.WithToken(b.APIKey).Refresh(ctx, api.RefreshRequest{Attempt: grant.Attempt})
				if !api.IsCode(err, api.CodeUnauthenticated) {
					p.Errorf("%s: its key still works: %v", c.name, err)
				}
				if err := m.Complete(b); !api.IsCode(err, api.CodeConflict) {
					p.Errorf("%s: late success: got %v, want a conflict", c.name, err)
				}
			}
			if _, err := m.TakeBundle(grant.Attempt); !api.IsCode(err, api.CodeConflict) {
				p.Errorf("%s: taking the old attempt: got %v, want a conflict", c.name, err)
			}
			// Retry after a reboot.
			m.Boot()
			second := m.StartSetup()
			if second.Attempt != grant.Attempt+1 {
				p.Errorf("%s: second attempt %d", c.name, second.Attempt)
			}
			p.OK(m.Complete(m.OpenBundle(second.Attempt)))
			if r := p.Registration(m.UUID); r.State != api.Approved || r.LastSetupError != "" {
				p.Errorf("%s: after the second attempt: %+v", c.name, r)
			}
			MustCall(p, func(ctx context.Context) (api.BootRecord, error) {
				return p.Admin.TransitionBootRecord(ctx, m.MAC, "decommission")
			})
			if n == 3 { // the network has four addresses
				pol := MustCall(p, p.Admin.BootPolicy)
				pol.Networks[0].End = "10.77.0.200"
				MustCall(p, func(ctx context.Context) (api.BootPolicy, error) { return p.Admin.SetBootPolicy(ctx, pol) })
			}
		}
		checkNoLeaks(p)
	})
}

// An install continues when the machine reconnects.
func TestReconnect(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m := p.NewBareMachine(1)
		grant := m.StartSetup()
		b := m.OpenBundle(grant.Attempt)
		m.Session = strings.Repeat("d", 32)
		a, err := m.Announce()
		p.OK(err)
		if a.State != api.SettingUp {
			p.Errorf("announced: %+v", a)
		}
		p.OK(m.Complete(b))
	})
}

// An authenticated refresh completes a setup whose completion report was lost.
func TestRefreshCompletesSetup(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m := p.NewBareMachine(1)
		grant := m.StartSetup()
		b := m.OpenBundle(grant.Attempt)
		host := p.Anonymous.WithToken(b.APIKey)
		_, err := host.Refresh(p.Context(), api.RefreshRequest{Attempt: grant.Attempt + 1, Sysinfo: m.Sysinfo()})
		p.WantProblem(err, api.CodeConflict)
		r, err := host.Refresh(p.Context(), api.RefreshRequest{Attempt: grant.Attempt, Sysinfo: m.Sysinfo()})
		p.OK(err)
		if r.State != api.Approved || bootRecord(p, m.MAC).State != api.Enrolled {
			p.Errorf("refreshed: %+v %+v", r, bootRecord(p, m.MAC))
		}
		p.OK(m.Complete(b)) // the late report

		// The machine can now verify tickets.
		ticketed, err := p.Admin.IssueTicket(p.Context(), m.UUID, api.TicketRequest{Kind: api.TicketMetadata, Seconds: 600})
		p.OK(err)
		holder, _, err := ticket.Verify(b.Tickets.Metadata, api.TicketMetadata, m.UUID, ticketed.Ticket, time.Now())
		if err != nil || !strings.HasPrefix(holder, "operator:") {
			p.Errorf("ticket holder = %q, %v", holder, err)
		}
		_, err = p.Admin.IssueTicket(p.Context(), m.UUID, api.TicketRequest{Kind: "root"})
		p.WantProblem(err, api.CodeInvalid)
		_, err = p.Admin.IssueTicket(p.Context(), m.UUID, api.TicketRequest{Kind: api.TicketLog, Seconds: 61})
		p.WantProblem(err, api.CodeInvalid)
		_, err = p.Admin.TransitionRegistration(p.Context(), m.UUID, "disable")
		p.OK(err)
		_, err = p.Admin.IssueTicket(p.Context(), m.UUID, api.TicketRequest{Kind: api.TicketMetadata})
		p.WantProblem(err, api.CodeConflict)
	})
}

// Planning fails if a disk holds a foreign pool with our pool's name.
func TestForeignPool(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m := p.NewBareMachine(1)
		m.Disks[1].Contents = []api.Content{{Kind: "zpool", Name: "zones", GUID: "1234567890"}}
		m.ReportSighting()
		_, err := m.Announce()
		p.OK(err)
		p.OK(m.Survey())
		_, err = p.Admin.PlanSetup(p.Context(), m.UUID, api.SetupRequest{})
		if problem := p.WantProblem(err, api.CodeConflict); !strings.Contains(problem.Detail, "zones") || !strings.Contains(problem.Detail, "1234567890") {
			p.Errorf("%v", problem)
		}
	})
}
