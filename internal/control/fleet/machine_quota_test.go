package fleet

import (
	"fmt"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// TestNICFloodLeavesReservedAddresses checks that spoofed NICs take neither the
// operators' reserve nor a real machine's address, and that they expire.
func TestNICFloodLeavesReservedAddresses(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		real := machineNo(0)
		announceAndSurvey(t, s, real, startTime)
		had := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, real.mac)).Address
		var flood []api.Sighting
		for i := range 400 {
			flood = append(flood, api.Sighting{MAC: machineNo(1000 + i).mac, At: startTime})
		}
		must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", flood))
		u := must[[]api.NetworkUsage](t)(s.Netboot.NetworkUsage(ctx))[0]
		if u.Free == 0 || u.Unannounced != u.UnannouncedCap || u.Used != u.Unannounced+1 {
			t.Fatalf("after the flood: %+v", u)
		}
		wanted := machineNo(1).mac
		if r := must[api.BootRecord](t)(s.At(startTime, ada).TransitionBootRecord(ctx, wanted, lifecycle.Enroll)); r.Address == "" || r.State != api.Enrolling {
			t.Fatalf("enroll by an operator: %+v", r)
		}
		if r := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, real.mac)); r.Address != had || r.State != api.Enrolling {
			t.Errorf("the real machine's record changed to %+v", r)
		}
		checkStore(t, s)
		if _, err := s.Expiry.Expire(ctx, startTime.Add(lifecycle.UnapprovedDeadline-1)); err != nil {
			t.Fatal(err)
		}
		if u := must[[]api.NetworkUsage](t)(s.Netboot.NetworkUsage(ctx))[0]; u.Used != 2 || u.Unannounced != 0 {
			t.Errorf("after the deadline: %+v", u)
		}
		checkStore(t, s)
	})
}

// TestConflictsPerNICAreBounded checks that one NIC announcing many UUIDs leaves a
// bounded number of conflicts and does not change its owner.
func TestConflictsPerNICAreBounded(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		real := machineNo(0)
		announceAndSurvey(t, s, real, startTime)
		for i := range 40 {
			liar := testMachine{uuid: fmt.Sprintf("5c4c4544-0000-4000-8000-%012x", i), mac: real.mac, serial: fmt.Sprintf("LIE%04d", i)}
			_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, liar.announcement("s2"))
			wantCode(t, err, api.CodeConflict)
		}
		ms := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{}))
		if len(ms) != 1+registration.MaxConflictsPerMAC {
			t.Errorf("%d machines", len(ms))
		}
		if r := must[api.Registration](t)(s.Registration.Registration(ctx, real.uuid)); r.State != api.AwaitingSetup || r.Serial != real.serial || len(r.Conflicts) > registration.MaxConflictsPerMachine {
			t.Errorf("the machine changed to %+v", r)
		}
		checkStore(t, s)
		if _, err := s.Expiry.Expire(ctx, startTime.Add(lifecycle.ConflictDeadline)); err != nil {
			t.Fatal(err)
		}
		if ms := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{})); len(ms) != 1 {
			t.Errorf("%d machines remain after the deadline", len(ms))
		}
		checkStore(t, s)
	})
}

func TestWaitingMachinesPerSharedNICAreBounded(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		dongle := machineNo(0).mac
		must[api.SharedIdentity](t)(s.At(startTime, ada).AddSharedIdentity(ctx, api.SharedIdentity{Kind: api.SharedMAC, Value: dongle}))
		announce := func(n int) error {
			m := machineNo(n)
			m.mac = dongle
			_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, m.announcement("s1"))
			return err
		}
		announceAndSurvey(t, s, machineNo(0), startTime)
		for n := 1; n < store.MaxUnapprovedPerMAC; n++ {
			if err := announce(n); err != nil {
				t.Fatal(err)
			}
		}
		wantCode(t, announce(100), api.CodeTooMany)
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, machineNo(0).uuid, newApproval(t, s, machineNo(0), startTime)))
		if err := announce(100); err != nil {
			t.Errorf("after an approval: %v", err)
		}
	})
}
