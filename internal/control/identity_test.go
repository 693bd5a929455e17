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
	engines(t, func(p *place) {
		p.content()
		m, twin := p.bare(1), p.bare(2)
		twin.uuid = m.uuid
		twin.sighted()
		m.ready()
		_, err := twin.announce()
		p.refused(err, api.CodeConflict)
		r := p.registration(m.uuid)
		if len(r.Conflicts) != 1 || r.Conflicts[0].MAC != twin.mac || r.Serial != m.serial {
			p.Errorf("conflicts: %+v", r.Conflicts)
		}
		err = p.enroll.Survey(p.Context(), m.uuid, api.Survey{Session: twin.session, Disks: twin.disks})
		p.refused(err, api.CodeConflict)
		if r := p.registration(m.uuid); r.Disks[0].Serial != "D1-0" {
			p.Errorf("the twin's disks were stored: %+v", r.Disks)
		}
		// The twin announces itself every minute. That must not end the first machine's
		// setup, before or after the bundle is taken.
		m.boot()
		grant := m.approved()
		_, err = twin.announce()
		p.refused(err, api.CodeConflict)
		b := m.opened(grant.Epoch)
		_, err = twin.announce()
		p.refused(err, api.CodeConflict)
		// The booter saw both NICs claim this UUID.
		p.ok(m.complete(b, twin.mac))
		if r := p.registration(m.uuid); r.State != api.Approved || slices.Contains(r.MACs, twin.mac) || p.record(twin.mac).State != api.Enrolling {
			p.Errorf("first machine: %+v, twin's boot record: %+v", r, p.record(twin.mac))
		}
	})
}

// A boot request combines machine B's MAC with machine A's UUID and serial number.
// Completing A's setup must not take over B's boot record.
func TestAMachineKeepsItsOwnRecord(t *testing.T) {
	engines(t, func(p *place) {
		p.content()
		a, b := p.bare(1), p.bare(2)
		b.ready()
		must(p, func(ctx context.Context) ([]api.BootRecord, error) {
			return p.booter.ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.mac, Arch: 7, Interface: "br0", UUID: a.uuid, ServiceTag: a.serial}})
		})
		grant := a.approved()
		key := a.opened(grant.Epoch)
		p.ok(p.booter.SetupComplete(p.Context(), a.uuid, api.SetupOutcome{Epoch: grant.Epoch, Session: a.session,
			Proof: setup.Proof(key.ProofKey, a.uuid, grant.Epoch), MACs: []string{a.mac, b.mac, "52:54:00:00:00:77"}}))
		if r := p.record(a.mac); r.State != api.Enrolled || r.ServerUUID != a.uuid {
			p.Errorf("A's record: %+v", r)
		}
		if r := p.record(b.mac); r.State != api.Enrolling || r.ServerUUID != "" {
			p.Errorf("B's record: %+v", r)
		}
		if r := p.registration(a.uuid); len(r.MACs) != 1 {
			p.Errorf("A's NICs = %v", r.MACs)
		}
	})
}

// After an operator reviews a plan, an impostor announces the same identity with its
// own key. The approval must fail, and the impostor must get nothing.
func TestApprovalIsForTheMachineThatWasSeen(t *testing.T) {
	engines(t, func(p *place) {
		ctx := p.Context()
		p.content()
		m := p.bare(1)
		plan := m.ready()
		right := api.SetupApproval{Plan: plan.Digest, Confirm: m.serial}

		twin := *m
		twin.boot()
		_, err := twin.announce()
		p.ok(err)
		_, err = p.admin.ApproveSetup(ctx, m.uuid, right)
		p.refused(err, api.CodeConflict)
		p.ok(twin.survey())
		_, err = p.admin.ApproveSetup(ctx, m.uuid, right)
		p.refused(err, api.CodeConflict)
		if r := p.registration(m.uuid); r.State != api.AwaitingSetup || r.SetupEpoch != 0 || r.BoundKeyID != "" {
			p.Fatalf("approved: %+v", r)
		}

		// The real machine reconnects without rebooting. After a new survey, the
		// reviewed plan is valid again.
		m.session = fmt.Sprintf("%032x", sessions.Add(1))
		_, err = m.announce()
		p.ok(err)
		_, err = p.admin.ApproveSetup(ctx, m.uuid, right)
		p.refused(err, api.CodeConflict)
		p.ok(m.survey())
		grant := must(p, func(ctx context.Context) (api.SetupGrant, error) { return p.admin.ApproveSetup(ctx, m.uuid, right) })
		_, err = twin.take(grant.Epoch)
		p.refused(err, api.CodeConflict)
		m.opened(grant.Epoch)
	})
}
