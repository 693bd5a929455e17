package machines_test

import (
	"context"
	"slices"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/proto/setup"
)

// Two machines with one UUID are never merged, and neither is installed by the other's
// approval.
func TestTwoMachinesOneUUID(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m, twin := p.NewBareMachine(1), p.NewBareMachine(2)
		twin.UUID = m.UUID
		twin.ReportSighting()
		m.ReadyForApproval()
		_, err := twin.Announce()
		p.WantProblem(err, api.CodeConflict)
		r := p.Registration(m.UUID)
		if len(r.Conflicts) != 1 || r.Conflicts[0].MAC != twin.MAC || r.Serial != m.Serial {
			p.Errorf("conflicts: %+v", r.Conflicts)
		}
		err = p.Enroll.Survey(p.Context(), m.UUID, api.Survey{Session: twin.Session, Disks: twin.Disks})
		p.WantProblem(err, api.CodeConflict)
		if r := p.Registration(m.UUID); r.Disks[0].Serial != "D1-0" {
			p.Errorf("the twin's disks were stored: %+v", r.Disks)
		}
		// The twin announces itself every minute. That must not end the first machine's
		// setup, before or after the bundle is taken.
		m.Boot()
		grant := m.StartSetup()
		_, err = twin.Announce()
		p.WantProblem(err, api.CodeConflict)
		b := m.OpenBundle(grant.Attempt)
		_, err = twin.Announce()
		p.WantProblem(err, api.CodeConflict)
		// The booter saw both NICs claim this UUID.
		p.OK(m.Complete(b, twin.MAC))
		if r := p.Registration(m.UUID); r.State != api.Approved || slices.Contains(r.MACs, twin.MAC) || bootRecord(p, twin.MAC).State != api.Enrolling {
			p.Errorf("first machine: %+v, twin's boot record: %+v", r, bootRecord(p, twin.MAC))
		}
	})
}

// A boot request combines machine B's MAC with machine A's UUID and serial number.
// Completing A's setup must not take over B's boot record.
func TestSetupKeepsOtherMachinesBootRecord(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		a, b := p.NewBareMachine(1), p.NewBareMachine(2)
		b.ReadyForApproval()
		MustCall(p, func(ctx context.Context) ([]api.BootRecord, error) {
			return p.Booter.ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.MAC, Arch: 7, Interface: "br0", UUID: a.UUID, ServiceTag: a.Serial}})
		})
		grant := a.StartSetup()
		key := a.OpenBundle(grant.Attempt)
		p.OK(p.Booter.SetupComplete(p.Context(), a.UUID, api.SetupOutcome{Attempt: grant.Attempt, Session: a.Session,
			Proof: setup.Proof(key.ProofKey, a.UUID, grant.Attempt), MACs: []string{a.MAC, b.MAC, "52:54:00:00:00:77"}}))
		if r := bootRecord(p, a.MAC); r.State != api.Enrolled || r.ServerUUID != a.UUID {
			p.Errorf("A's record: %+v", r)
		}
		if r := bootRecord(p, b.MAC); r.State != api.Enrolling || r.ServerUUID != "" {
			p.Errorf("B's record: %+v", r)
		}
		if r := p.Registration(a.UUID); len(r.MACs) != 1 {
			p.Errorf("A's NICs = %v", r.MACs)
		}
	})
}

// After an operator reviews a plan, an impostor announces the same identity with its
// own key. The approval must fail, and the impostor must get nothing.
func TestApprovalIsBoundToReviewedMachine(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		m := p.NewBareMachine(1)
		plan := m.ReadyForApproval()
		right := api.SetupApproval{Plan: plan.Digest, Confirm: m.Serial}

		twin := *m
		twin.Boot()
		_, err := twin.Announce()
		p.OK(err)
		_, err = p.Admin.ApproveSetup(ctx, m.UUID, right)
		p.WantProblem(err, api.CodeConflict)
		p.OK(twin.Survey())
		_, err = p.Admin.ApproveSetup(ctx, m.UUID, right)
		p.WantProblem(err, api.CodeConflict)
		if r := p.Registration(m.UUID); r.State != api.AwaitingSetup || r.SetupAttempt != 0 || r.BoundKeyID != "" {
			p.Fatalf("approved: %+v", r)
		}

		// The real machine reconnects without rebooting. After a new survey, the
		// reviewed plan is valid again.
		m.Session = NewSessionID()
		_, err = m.Announce()
		p.OK(err)
		_, err = p.Admin.ApproveSetup(ctx, m.UUID, right)
		p.WantProblem(err, api.CodeConflict)
		p.OK(m.Survey())
		grant := MustCall(p, func(ctx context.Context) (api.SetupGrant, error) { return p.Admin.ApproveSetup(ctx, m.UUID, right) })
		_, err = twin.TakeBundle(grant.Attempt)
		p.WantProblem(err, api.CodeConflict)
		m.OpenBundle(grant.Attempt)
	})
}

func bootRecord(p *Server, mac string) api.BootRecord {
	p.Helper()
	return MustCall(p, func(ctx context.Context) (api.BootRecord, error) { return p.Admin.BootRecord(ctx, mac) })
}
