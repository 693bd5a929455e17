package fleet

import (
	"fmt"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/domain/lifecycle"
)

// TestAFloodLeavesRoom checks that spoofed NICs take neither the operators' reserve nor
// a real machine's address, and that they expire.
func TestAFloodLeavesRoom(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		real := boxNo(0)
		awaiting(t, s, real, start)
		had := must[api.BootRecord](t)(s.BootRecord(ctx, real.mac)).Address
		var flood []api.Sighting
		for i := range 400 {
			flood = append(flood, api.Sighting{MAC: boxNo(1000 + i).mac, At: start})
		}
		must[[]api.BootRecord](t)(s.Sight(ctx, start, booterCaller, "b1", flood))
		u := must[[]api.NetworkUsage](t)(s.NetworkUsage(ctx))[0]
		if u.Free == 0 || u.Unannounced != u.UnannouncedCap || u.Used != u.Unannounced+1 {
			t.Fatalf("after the flood: %+v", u)
		}
		wanted := boxNo(1).mac
		if r := must[api.BootRecord](t)(s.RaiseBootRecord(ctx, start, ada, wanted, lifecycle.Enroll)); r.Address == "" || r.State != api.Enrolling {
			t.Fatalf("enroll by an operator: %+v", r)
		}
		if r := must[api.BootRecord](t)(s.BootRecord(ctx, real.mac)); r.Address != had || r.State != api.Enrolling {
			t.Errorf("the real machine's record changed to %+v", r)
		}
		healthy(t, s)
		if _, err := s.Expire(ctx, start.Add(lifecycle.UnapprovedDeadline-1)); err != nil {
			t.Fatal(err)
		}
		if u := must[[]api.NetworkUsage](t)(s.NetworkUsage(ctx))[0]; u.Used != 2 || u.Unannounced != 0 {
			t.Errorf("after the deadline: %+v", u)
		}
		healthy(t, s)
	})
}

// TestOneCardWithEverNewUUIDs checks that one NIC announcing many UUIDs leaves a
// bounded number of conflicts and does not change its owner.
func TestOneCardWithEverNewUUIDs(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		real := boxNo(0)
		awaiting(t, s, real, start)
		for i := range 40 {
			liar := box{uuid: fmt.Sprintf("5c4c4544-0000-4000-8000-%012x", i), mac: real.mac, serial: fmt.Sprintf("LIE%04d", i)}
			_, err := s.Announce(ctx, start, booterCaller, liar.announcement("s2"))
			wantCode(t, err, api.CodeConflict)
		}
		ms := must[[]api.Machine](t)(s.Machines(ctx, api.MachineFilter{}))
		if len(ms) != 1+registration.MaxConflictsPerMAC {
			t.Errorf("%d machines", len(ms))
		}
		if r := must[api.Registration](t)(s.Registration(ctx, real.uuid)); r.State != api.AwaitingSetup || r.Serial != real.serial || len(r.Conflicts) > registration.MaxConflictsPerMachine {
			t.Errorf("the machine changed to %+v", r)
		}
		healthy(t, s)
		if _, err := s.Expire(ctx, start.Add(lifecycle.ConflictDeadline)); err != nil {
			t.Fatal(err)
		}
		if ms := must[[]api.Machine](t)(s.Machines(ctx, api.MachineFilter{})); len(ms) != 1 {
			t.Errorf("%d machines remain after the deadline", len(ms))
		}
		healthy(t, s)
	})
}
