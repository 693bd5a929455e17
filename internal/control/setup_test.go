package control_test

import (
	"context"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/ticket"
)

// TestNetbootToNode follows a bare machine from power-on to node, from the view of
// every participant.
func TestNetbootToNode(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.withViewer()
		img := p.addBootImage()
		m := p.newBareMachine(1)

		// Seen by DHCP: the machine gets the lowest free address.
		rec := m.reportSighting()
		if rec.State != api.Enrolling || rec.Address != "10.77.0.100" || rec.Networking == nil || rec.Networking.Address != "10.77.0.100/24" {
			p.Fatalf("sighted: %+v", rec)
		}
		feed, err := p.booter.Feed(ctx, "b1", 0, 0)
		p.ok(err)
		if len(feed.Records) != 1 || feed.Policy == nil || feed.Policy.EnrollmentImage.Digest != img.Digest || len(feed.Installs) != 0 {
			p.Fatalf("feed: %+v", feed)
		}

		// Announced: nothing can be approved before the survey.
		a, err := m.announce()
		p.ok(err)
		if a.State != api.AwaitingSetup || !a.Survey {
			p.Fatalf("announced: %+v", a)
		}
		_, err = p.admin.PlanSetup(ctx, m.uuid, api.SetupRequest{})
		p.wantProblem(err, api.CodeConflict)
		p.ok(m.survey())
		r := p.registration(m.uuid)
		if r.Serial != m.serial || len(r.Disks) != 2 || r.SurveyedAt == nil || r.EnrollmentMethod != api.EnrollByNetboot || r.BoundKeyID != "" {
			p.Fatalf("surveyed: %+v", r)
		}
		if strings.Contains(string(r.Sysinfo), bootPassword) {
			p.Errorf("sysinfo contains the bus password: %s", r.Sysinfo)
		}

		// Planned: the plan lists exactly these disks and changes no state.
		before := p.auditHead()
		plan := must(p, func(ctx context.Context) (api.SetupPlan, error) {
			return p.viewer.PlanSetup(ctx, m.uuid, api.SetupRequest{})
		})
		if len(plan.Members()) != 2 || plan.Members()[0].Serial != "D1-0" || plan.Layout != "mirror" || plan.Digest != setup.PlanDigest(plan) || plan.Image == nil || plan.Image.Digest != img.Digest {
			p.Fatalf("plan: %+v", plan)
		}
		if p.auditHead() != before {
			p.Error("planning changed state")
		}

		// Approved: only by an operator, for the reviewed plan, with the right serial
		// number.
		right := api.SetupApproval{Plan: plan.Digest, Confirm: m.serial}
		for _, c := range []struct {
			name string
			call func() error
			code api.Code
		}{
			{"a full key", func() error { _, err := p.full.ApproveSetup(ctx, m.uuid, right); return err }, api.CodeForbidden},
			{"a viewer", func() error { _, err := p.viewer.ApproveSetup(ctx, m.uuid, right); return err }, api.CodeForbidden},
			{"nobody", func() error { _, err := p.anonymous.ApproveSetup(ctx, m.uuid, right); return err }, api.CodeUnauthenticated},
			{"another plan", func() error {
				w := right
				w.Plan = "sha256:" + strings.Repeat("0", 64)
				_, err := p.admin.ApproveSetup(ctx, m.uuid, w)
				return err
			}, api.CodeConflict},
			{"changed request with the reviewed digest", func() error {
				w := right
				w.Layout = "single"
				_, err := p.admin.ApproveSetup(ctx, m.uuid, w)
				return err
			}, api.CodeConflict},
			{"another serial", func() error {
				w := right
				w.Confirm = "SN-9999"
				_, err := p.admin.ApproveSetup(ctx, m.uuid, w)
				return err
			}, api.CodeInvalid},
			{"take before approval", func() error { _, err := m.takeBundle(1); return err }, api.CodeConflict},
		} {
			if err := c.call(); !api.IsCode(err, c.code) {
				p.Errorf("%s: %v, want %s", c.name, err, c.code)
			}
		}
		if p.auditHead() != before {
			p.Error("a rejected approval changed state")
		}
		grant := must(p, func(ctx context.Context) (api.SetupGrant, error) { return p.admin.ApproveSetup(ctx, m.uuid, right) })
		if grant.Epoch != 1 || !grant.Deadline.Equal(p.clock().Add(api.SetupDeadline)) || grant.OperationID == "" || grant.Registration.State != api.SettingUp {
			p.Fatalf("granted: %+v", grant)
		}
		_, err = p.admin.ApproveSetup(ctx, m.uuid, right)
		p.wantProblem(err, api.CodeConflict)

		// Taken: once, by epoch and session, sealed to the machine.
		feed, err = p.booter.Feed(ctx, "b1", feed.Seq, 0)
		p.ok(err)
		if len(feed.Installs) != 1 || feed.Installs[0].Session != m.session || feed.Installs[0].Epoch != 1 || feed.Installs[0].Taken || feed.Installs[0].OperationID != grant.OperationID {
			p.Fatalf("installs: %+v", feed.Installs)
		}
		_, err = m.takeBundle(2)
		p.wantProblem(err, api.CodeConflict)
		_, err = p.booter.TakeBundle(ctx, m.uuid, api.TakeRequest{Epoch: 1, Session: strings.Repeat("f", 32)})
		p.wantProblem(err, api.CodeConflict)
		b := m.openBundle(grant.Epoch)
		if b.URL != p.c.URL() || b.CA != string(p.c.CA()) || b.ServerUUID != m.uuid || b.Plan != plan.Digest {
			p.Fatalf("bundle belongs to another setup: %s %s %s", b.URL, b.ServerUUID, b.Plan)
		}
		_, err = m.takeBundle(grant.Epoch)
		p.wantProblem(err, api.CodeConflict)

		// Complete: needs a valid proof, and is idempotent.
		forged := api.SetupOutcome{Epoch: 1, Session: m.session, Proof: setup.Proof(make([]byte, 32), m.uuid, 1), MACs: []string{m.mac}}
		if err := p.booter.SetupComplete(ctx, m.uuid, forged); err == nil {
			p.Error("a forged proof was accepted")
		}
		p.ok(m.complete(b))
		p.ok(m.complete(b))
		r, rec = p.registration(m.uuid), p.bootRecord(m.mac)
		if r.State != api.Approved || r.NodeID == "" || r.BoundKeyID == "" {
			p.Errorf("complete: %+v", r)
		}
		if rec.State != api.Enrolled || rec.ServerUUID != m.uuid || rec.AssignedImage == nil || rec.AssignedImage.Digest != img.Digest {
			p.Errorf("record: %+v", rec)
		}
		nodes := mustList(p, p.viewer.Nodes)
		if len(nodes) != 1 || nodes[0].ServerUUID != m.uuid || nodes[0].ID != r.NodeID {
			p.Errorf("nodes: %+v", nodes)
		}

		// Booted from its own pool: the machine refreshes and sends heartbeats.
		host := p.anonymous.WithToken(b.APIKey)
		r, err = host.Refresh(ctx, api.RefreshRequest{Epoch: b.Epoch, Sysinfo: m.sysinfo(), Version: "1"})
		p.ok(err)
		if r.State != api.Approved || r.RefreshedAt == nil {
			p.Errorf("refreshed: %+v", r)
		}
		beat, err := host.Heartbeat(ctx, api.Heartbeat{Version: "1"})
		p.ok(err)
		if beat.NextSeconds < 20 || beat.NextSeconds > 60 {
			p.Errorf("next heartbeat in %d s", beat.NextSeconds)
		}
		found := false
		for _, e := range must(p, func(ctx context.Context) ([]api.AuditEntry, error) {
			return api.All(ctx, p.admin.Audit, api.AuditFilter{Subject: "registration/" + m.uuid})
		}) {
			found = found || strings.Contains(string(e.Detail), grant.OperationID)
		}
		if !found {
			p.Error("the operation is not in the audit")
		}

		// Disabled: the next request fails.
		must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.TransitionRegistration(ctx, m.uuid, "disable")
		})
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.wantProblem(err, api.CodeUnauthenticated)
		p.checkNoLeaks()
	})
}

// checkNoLeaks searches the audit log, the log, the registrations and the state files
// for known secrets.
func (p *testServer) checkNoLeaks() {
	p.Helper()
	p.addSecrets(bootPassword)
	audit, err := json.Marshal(must(p, func(ctx context.Context) ([]api.AuditEntry, error) {
		return api.All(ctx, p.admin.Audit, api.AuditFilter{})
	}))
	p.ok(err)
	p.checkNoSecrets("the audit log", string(audit))
	p.checkNoSecrets("the log", p.log.String())
	regs, err := json.Marshal(must(p, func(ctx context.Context) ([]api.Registration, error) {
		return api.All(ctx, p.admin.Registrations, api.RegistrationFilter{})
	}))
	p.ok(err)
	p.checkNoSecrets("the list of registrations", string(regs))
	p.c.Close()
	p.walkStateFiles(p.checkNoSecrets)
}

// Every kind of setup failure returns the machine to awaiting_setup, leaves no valid
// key and allows a second attempt.
func TestFailedInstallsCanBeRetried(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		n := 0
		for _, c := range []struct {
			name   string
			taken  bool
			end    func(m *bareMachine, epoch int64) error
			reason string
		}{
			{"the script failed", true, func(m *bareMachine, epoch int64) error {
				return p.booter.SetupFailed(ctx, m.uuid, api.SetupOutcome{Epoch: epoch, Session: m.session, Reason: "zpool create: no such device " + strings.Repeat("x", 600)})
			}, "zpool create"},
			{"an impostor came before the take", false, func(m *bareMachine, _ int64) error {
				return p.enroll.SessionChanged(ctx, m.uuid, api.SessionChange{Session: strings.Repeat("e", 32), MAC: m.mac, Source: "10.77.0.66", Reason: "took the queue name over"})
			}, "10.77.0.66"},
			{"an impostor was refused before the take", false, func(m *bareMachine, _ int64) error {
				return p.enroll.SessionChanged(ctx, m.uuid, api.SessionChange{MAC: m.mac, Source: "10.77.0.67", Reason: "wrong source address"})
			}, "10.77.0.67"},
			{"another key announced itself after the take", true, func(m *bareMachine, _ int64) error {
				m.boot()
				_, err := m.announce()
				return err
			}, "10.77.0."},
			{"the deadline passed", true, func(*bareMachine, int64) error {
				p.advance(api.SetupDeadline + time.Second)
				return p.c.Expiry.Tick(ctx)
			}, ""},
			{"the deadline passed before the take", false, func(*bareMachine, int64) error {
				p.advance(api.SetupDeadline + time.Second)
				return p.c.Expiry.Tick(ctx)
			}, ""},
		} {
			n++
			m := p.newBareMachine(n)
			grant := m.startSetup()
			var b setup.Bundle
			if c.taken {
				b = m.openBundle(grant.Epoch)
			}
			p.ok(c.end(m, grant.Epoch))
			r := p.registration(m.uuid)
			if r.State != api.AwaitingSetup || r.LastSetupError == "" || !strings.Contains(r.LastSetupError, c.reason) || len(r.LastSetupError) > 512 ||
				r.BoundKeyID != "" || r.SetupDeadline != nil || r.BundleTaken {
				p.Errorf("%s: %+v", c.name, r)
			}
			if c.taken {
				_, err := p.anonymous.WithToken(b.APIKey).Refresh(ctx, api.RefreshRequest{Epoch: grant.Epoch})
				if !api.IsCode(err, api.CodeUnauthenticated) {
					p.Errorf("%s: its key still works: %v", c.name, err)
				}
				if err := m.complete(b); !api.IsCode(err, api.CodeConflict) {
					p.Errorf("%s: late success: got %v, want a conflict", c.name, err)
				}
			}
			if _, err := m.takeBundle(grant.Epoch); !api.IsCode(err, api.CodeConflict) {
				p.Errorf("%s: taking the old epoch: got %v, want a conflict", c.name, err)
			}
			// Retry after a reboot.
			m.boot()
			second := m.startSetup()
			if second.Epoch != grant.Epoch+1 {
				p.Errorf("%s: second epoch %d", c.name, second.Epoch)
			}
			p.ok(m.complete(m.openBundle(second.Epoch)))
			if r := p.registration(m.uuid); r.State != api.Approved || r.LastSetupError != "" {
				p.Errorf("%s: after the second attempt: %+v", c.name, r)
			}
			must(p, func(ctx context.Context) (api.BootRecord, error) {
				return p.admin.TransitionBootRecord(ctx, m.mac, "decommission")
			})
			if n == 3 { // the network has four addresses
				pol := must(p, p.admin.BootPolicy)
				pol.Networks[0].End = "10.77.0.200"
				must(p, func(ctx context.Context) (api.BootPolicy, error) { return p.admin.SetBootPolicy(ctx, pol) })
			}
		}
		p.checkNoLeaks()
	})
}

// An install continues when the machine reconnects.
func TestReconnect(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		m := p.newBareMachine(1)
		grant := m.startSetup()
		b := m.openBundle(grant.Epoch)
		m.session = strings.Repeat("d", 32)
		a, err := m.announce()
		p.ok(err)
		if a.State != api.SettingUp {
			p.Errorf("announced: %+v", a)
		}
		p.ok(m.complete(b))
	})
}

// An authenticated refresh completes a setup whose completion report was lost.
func TestRefreshCompletesSetup(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		m := p.newBareMachine(1)
		grant := m.startSetup()
		b := m.openBundle(grant.Epoch)
		host := p.anonymous.WithToken(b.APIKey)
		_, err := host.Refresh(p.Context(), api.RefreshRequest{Epoch: grant.Epoch + 1, Sysinfo: m.sysinfo()})
		p.wantProblem(err, api.CodeConflict)
		r, err := host.Refresh(p.Context(), api.RefreshRequest{Epoch: grant.Epoch, Sysinfo: m.sysinfo()})
		p.ok(err)
		if r.State != api.Approved || p.bootRecord(m.mac).State != api.Enrolled {
			p.Errorf("refreshed: %+v %+v", r, p.bootRecord(m.mac))
		}
		p.ok(m.complete(b)) // the late report

		// The machine can now verify tickets.
		ticketed, err := p.admin.IssueTicket(p.Context(), m.uuid, api.TicketRequest{Kind: api.TicketMetadata, Seconds: 600})
		p.ok(err)
		holder, _, err := ticket.Verify(b.Tickets.Metadata, api.TicketMetadata, m.uuid, ticketed.Ticket, time.Now())
		if err != nil || !strings.HasPrefix(holder, "operator:") {
			p.Errorf("ticket holder = %q, %v", holder, err)
		}
		_, err = p.admin.IssueTicket(p.Context(), m.uuid, api.TicketRequest{Kind: "root"})
		p.wantProblem(err, api.CodeInvalid)
		_, err = p.admin.IssueTicket(p.Context(), m.uuid, api.TicketRequest{Kind: api.TicketConsole, Seconds: 61})
		p.wantProblem(err, api.CodeInvalid)
		_, err = p.admin.TransitionRegistration(p.Context(), m.uuid, "disable")
		p.ok(err)
		_, err = p.admin.IssueTicket(p.Context(), m.uuid, api.TicketRequest{Kind: api.TicketMetadata})
		p.wantProblem(err, api.CodeConflict)
	})
}

// Planning fails if a disk holds a foreign pool with our pool's name.
func TestForeignPool(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		m := p.newBareMachine(1)
		m.disks[1].Contents = []api.Content{{Kind: "zpool", Name: "zones", GUID: "1234567890"}}
		m.reportSighting()
		_, err := m.announce()
		p.ok(err)
		p.ok(m.survey())
		_, err = p.admin.PlanSetup(p.Context(), m.uuid, api.SetupRequest{})
		if problem := p.wantProblem(err, api.CodeConflict); !strings.Contains(problem.Detail, "zones") || !strings.Contains(problem.Detail, "1234567890") {
			p.Errorf("%v", problem)
		}
	})
}
