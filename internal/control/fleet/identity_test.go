package fleet

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// A machine with another's UUID is held as a conflict, which is the only change to the
// registered machine. Separating it assigns a new UUID.
func TestDuplicateUUIDIsSeparated(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		a, b := machineNo(1), machineNo(2)
		b.uuid = a.uuid
		announceAndSurvey(t, s, a, startTime)
		prev := must[api.Registration](t)(s.Registration.Registration(ctx, a.uuid))
		must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: b.mac}}))
		_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s2"))
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "separate") {
			t.Errorf("the error names no resolution: %v", err)
		}
		now := must[api.Registration](t)(s.Registration.Registration(ctx, api.SwapUUID(a.uuid)))
		if now.State != prev.State || now.Serial != prev.Serial || len(now.MACs) != len(prev.MACs) || len(now.Conflicts) != 1 {
			t.Errorf("the registered machine changed to %+v", now)
		}
		ms := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{State: api.MachineConflict}))
		if len(ms) != 1 || ms[0].Incumbent != a.uuid || ms[0].ServerUUID != "" {
			t.Fatalf("%+v", ms)
		}
		must[api.Machine](t)(s.At(startTime, ada).TransitionMachine(ctx, ms[0].ID, lifecycle.Separate))
		own := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.mac)).AssignedUUID
		if own == "" || api.SameUUID(own, a.uuid) {
			t.Fatalf("assigned UUID %q", own)
		}
		b.uuid = own
		must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s3")))
		checkStore(t, s)
	})
}

// Two boards with a vendor's default UUID get distinct, stable UUIDs.
func TestDefaultUUIDsAreReplaced(t *testing.T) {
	const shared = "03000200-0400-0500-0006-000700080009"
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		seen := map[string]bool{}
		for i := range 2 {
			b := machineNo(i)
			see := func(v api.Sighting) api.BootRecord {
				v.MAC, v.UUID = b.mac, shared
				return must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{v}))[0]
			}
			if r := see(api.Sighting{}); !r.AwaitsUUID || r.AssignedUUID != "" {
				t.Fatalf("%+v", r)
			}
			r := see(api.Sighting{Script: true, ServiceTag: b.serial})
			if r.AwaitsUUID || r.AssignedUUID == "" || seen[r.AssignedUUID] {
				t.Fatalf("%+v", r)
			}
			seen[r.AssignedUUID] = true
			if again := see(api.Sighting{Script: true}); again.AssignedUUID != r.AssignedUUID {
				t.Errorf("the assigned UUID changed from %s to %s", r.AssignedUUID, again.AssignedUUID)
			}
			b.uuid = shared
			_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s1"))
			wantCode(t, err, api.CodeConflict)
			b.uuid = r.AssignedUUID
			must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s2")))
		}
		checkStore(t, s)
	})
}

// Unannounced NICs expire and free their addresses. A NIC whose machine announced
// itself is kept.
func TestUnannouncedNICsExpire(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		announceAndSurvey(t, s, machineNo(1), startTime)
		for i := range 20 {
			must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: machineNo(100 + i).mac}}))
		}
		done, err := s.Expiry.Expire(ctx, startTime.Add(lifecycle.UnannouncedDeadline-time.Second))
		if err != nil || done.NICs != 0 {
			t.Fatal(done, err)
		}
		done, err = s.Expiry.Expire(ctx, startTime.Add(lifecycle.UnannouncedDeadline))
		if err != nil || done.NICs != 20 {
			t.Fatal(done, err)
		}
		u := must[[]api.NetworkUsage](t)(s.Netboot.NetworkUsage(ctx))[0]
		if u.Used != 1 || u.Unannounced != 0 {
			t.Errorf("%+v", u)
		}
		checkStore(t, s)
		done, err = s.Expiry.Expire(ctx, startTime.Add(lifecycle.UnapprovedDeadline))
		if err != nil || done.Unapproved != 1 {
			t.Fatal(done, err)
		}
		checkStore(t, s)
	})
}
