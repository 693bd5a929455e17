package control_test

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
)

// Two machines with one UUID are never merged, and neither is installed by the other's
// approval.
func TestTwoMachinesOneUUID(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		m, twin := p.newBareMachine(1), p.newBareMachine(2)
		twin.uuid = m.uuid
		twin.reportSighting()
		m.readyForApproval()
		_, err := twin.announce()
		p.wantProblem(err, api.CodeConflict)
		r := p.registration(m.uuid)
		if len(r.Conflicts) != 1 || r.Conflicts[0].MAC != twin.mac || r.Serial != m.serial {
			p.Errorf("conflicts: %+v", r.Conflicts)
		}
		err = p.enroll.Survey(p.Context(), m.uuid, api.Survey{Session: twin.session, Disks: twin.disks})
		p.wantProblem(err, api.CodeConflict)
		if r := p.registration(m.uuid); r.Disks[0].Serial != "D1-0" {
			p.Errorf("the twin's disks were stored: %+v", r.Disks)
		}
		// The twin announces itself every minute. That must not end the first machine's
		// setup, before or after the bundle is taken.
		m.boot()
		grant := m.startSetup()
		_, err = twin.announce()
		p.wantProblem(err, api.CodeConflict)
		b := m.openBundle(grant.Epoch)
		_, err = twin.announce()
		p.wantProblem(err, api.CodeConflict)
		// The booter saw both NICs claim this UUID.
		p.ok(m.complete(b, twin.mac))
		if r := p.registration(m.uuid); r.State != api.Approved || slices.Contains(r.MACs, twin.mac) || p.bootRecord(twin.mac).State != api.Enrolling {
			p.Errorf("first machine: %+v, twin's boot record: %+v", r, p.bootRecord(twin.mac))
		}
	})
}

// A boot request combines machine B's MAC with machine A's UUID and serial number.
// Completing A's setup must not take over B's boot record.
func TestSetupKeepsOtherMachinesBootRecord(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		a, b := p.newBareMachine(1), p.newBareMachine(2)
		b.readyForApproval()
		must(p, func(ctx context.Context) ([]api.BootRecord, error) {
			return p.booter.ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.mac, Arch: 7, Interface: "br0", UUID: a.uuid, ServiceTag: a.serial}})
		})
		grant := a.startSetup()
		key := a.openBundle(grant.Epoch)
		p.ok(p.booter.SetupComplete(p.Context(), a.uuid, api.SetupOutcome{Epoch: grant.Epoch, Session: a.session,
			Proof: setup.Proof(key.ProofKey, a.uuid, grant.Epoch), MACs: []string{a.mac, b.mac, "52:54:00:00:00:77"}}))
		if r := p.bootRecord(a.mac); r.State != api.Enrolled || r.ServerUUID != a.uuid {
			p.Errorf("A's record: %+v", r)
		}
		if r := p.bootRecord(b.mac); r.State != api.Enrolling || r.ServerUUID != "" {
			p.Errorf("B's record: %+v", r)
		}
		if r := p.registration(a.uuid); len(r.MACs) != 1 {
			p.Errorf("A's NICs = %v", r.MACs)
		}
	})
}

// After an operator reviews a plan, an impostor announces the same identity with its
// own key. The approval must fail, and the impostor must get nothing.
func TestApprovalIsBoundToReviewedMachine(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		m := p.newBareMachine(1)
		plan := m.readyForApproval()
		right := api.SetupApproval{Plan: plan.Digest, Confirm: m.serial}

		twin := *m
		twin.boot()
		_, err := twin.announce()
		p.ok(err)
		_, err = p.admin.ApproveSetup(ctx, m.uuid, right)
		p.wantProblem(err, api.CodeConflict)
		p.ok(twin.survey())
		_, err = p.admin.ApproveSetup(ctx, m.uuid, right)
		p.wantProblem(err, api.CodeConflict)
		if r := p.registration(m.uuid); r.State != api.AwaitingSetup || r.SetupEpoch != 0 || r.BoundKeyID != "" {
			p.Fatalf("approved: %+v", r)
		}

		// The real machine reconnects without rebooting. After a new survey, the
		// reviewed plan is valid again.
		m.session = fmt.Sprintf("%032x", sessions.Add(1))
		_, err = m.announce()
		p.ok(err)
		_, err = p.admin.ApproveSetup(ctx, m.uuid, right)
		p.wantProblem(err, api.CodeConflict)
		p.ok(m.survey())
		grant := must(p, func(ctx context.Context) (api.SetupGrant, error) { return p.admin.ApproveSetup(ctx, m.uuid, right) })
		_, err = twin.takeBundle(grant.Epoch)
		p.wantProblem(err, api.CodeConflict)
		m.openBundle(grant.Epoch)
	})
}
