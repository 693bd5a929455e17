package machines_test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/domain/lifecycle"
)

// TestExpunge checks that an expunge is atomic, and that the machine cannot return
// without an operator.
func TestExpunge(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		k := SetUpNode(t, s, b, StartTime)
		before, m := LoadMachine(t, s, b.UUID)
		InsertPlacement(t, s, m.Node.ID, "p1", "service", "placed")
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{b.UUID}, RootPassword: &api.RootPassword{Password: "a root password"},
		}))
		for _, name := range []string{"b1", "b2", "b3"} {
			AddBooter(t, s, name, "admin")
			if err := s.At(StartTime, BooterCaller).ReportBooter(ctx, api.BooterStatus{Booter: name}); err != nil {
				t.Fatal(err)
			}
		}
		_, err := s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: "another", Reason: "gone"})
		WantCode(t, err, api.CodeInvalid)
		_, err = s.Nodes.SaveExpunge(ctx, StartTime, Ada, "no-such-node", api.ExpungeRequest{Confirm: b.Serial, Reason: "gone"})
		WantCode(t, err, api.CodeNotFound)
		d := Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: b.Serial, Reason: "stolen"}))
		WantLifecycleState(t, s, before, b.UUID, NoBlockers, lifecycle.Expunge)
		if d.Policy != api.PolicyExpunged || d.Expunged == nil || d.Expunged.Reason != "stolen" || d.Placements[0].State != api.PlacementLost {
			t.Errorf("expunged: %+v", d)
		}
		if es := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "placement/p1"})); len(es) != 1 || es[0].Action != "lost_placement" {
			t.Errorf("the lost placement's events: %+v", es)
		}

		// Two of three booters have followed the feed to the expunge.
		s.Seen.RecordBooter("b1", d.Expunged.Seq, StartTime)
		s.Seen.RecordBooter("b3", d.Expunged.Seq+1, StartTime)
		s.Seen.RecordBooter("b2", d.Expunged.Seq-1, StartTime)
		if err := s.FlushLastSeen(ctx, StartTime); err != nil {
			t.Fatal(err)
		}
		d = Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID))
		var confirmed []bool
		for _, c := range d.Expunged.Booters {
			confirmed = append(confirmed, c.Confirmed)
		}
		if !slices.Equal(confirmed, []bool{true, false, true}) {
			t.Errorf("booters: %+v", d.Expunged.Booters)
		}

		refused := func(when string, registered bool) {
			t.Helper()
			_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
			WantCode(t, err, api.CodeGone)
			if p := err.(*api.Problem); p.Type != api.TypeExpunged || p.Status != 410 {
				t.Errorf("%s: %+v", when, p)
			}
			wrong := k.APIKey[:len(k.APIKey)-12] + "AAAAAAAAAAAA"
			_, err = s.CallerOf(ctx, StartTime, wrong, "")
			WantCode(t, err, api.CodeUnauthenticated)
			for name, f := range map[string]func() error{
				"register": func() error {
					_, err := s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest())
					return err
				},
				"announce": func() error {
					_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, b.Announcement("s9"))
					return err
				},
			} {
				if err := f(); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "an operator must readmit it first") {
					t.Errorf("%s, %s: %v", when, name, err)
				}
			}
			rec := Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.MAC, At: StartTime}}))
			if rec[0].State != api.BootDecommissioned {
				t.Errorf("%s: its record is %s", when, rec[0].State)
			}
			if registered {
				_, err = s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Reactivate)
				WantCode(t, err, api.CodeConflict)
				_, err = s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset)
				WantCode(t, err, api.CodeConflict)
			}
		}
		refused("expunged", true)
		_, err = s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Readmit) // its node is not decommissioned yet
		WantCode(t, err, api.CodeConflict)
		_, err = s.At(StartTime, Ada).TransitionNode(ctx, m.Node.ID, lifecycle.Resume)
		WantCode(t, err, api.CodeConflict)
		at, _ := LoadMachine(t, s, b.UUID)
		s.MustExpire(t, StartTime)
		WantLifecycleState(t, s, at, b.UUID, NoBlockers, lifecycle.DecommissionNode)
		refused("decommissioned", true)
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID); err != nil {
			t.Fatal(err)
		}
		refused("deleted", false)
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Readmit))
		Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest()))
		_, err = s.CallerOf(ctx, StartTime, k.APIKey, "") // the old key stays revoked
		WantCode(t, err, api.CodeGone)
		CheckStore(t, s)
	})
}

// TestRepeatedExpunge checks that repeating an expunge succeeds and writes nothing, and
// that a different reason gets an error describing the first expunge.
func TestRepeatedExpunge(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		_, err := s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Readmit)
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "is not expunged") {
			t.Error(err)
		}
		expunge := func(reason string) error {
			_, err := s.Nodes.SaveExpunge(ctx, StartTime.Add(time.Hour), Ada, m.Node.ID, api.ExpungeRequest{Confirm: b.UUID, Reason: reason})
			return err
		}
		WantCode(t, expunge(""), api.CodeInvalid)
		WantCode(t, expunge(" \t"), api.CodeInvalid)
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: b.UUID, Reason: "stolen"}))
		head := Must[int64](t)(s.Head(ctx))
		if err := expunge("stolen"); err != nil {
			t.Errorf("again: %v", err)
		}
		err = expunge("sold")
		WantCode(t, err, api.CodeConflict)
		for _, part := range []string{"node " + m.Node.ID, "already", StartTime.UTC().Format(time.RFC3339), Ada.String(), "stolen", "nothing was changed"} {
			if !strings.Contains(err.Error(), part) {
				t.Errorf("%q is not in: %v", part, err)
			}
		}
		if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)); d.Expunged.Reason != "stolen" || !d.Expunged.At.Equal(StartTime) {
			t.Errorf("its tombstone: %+v", d.Expunged)
		}
		if now := Must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("repetitions wrote %d entries", now-head)
		}
		CheckStore(t, s)
	})
}

// TestExpungeAfterFactoryReset checks that a node or disk ended by a factory reset is not
// reported as expunged, since its machine is not locked out.
func TestExpungeAfterFactoryReset(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		disks := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)).Disks
		if len(disks) == 0 {
			t.Fatal("the machine has no disk")
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset))
		head := Must[int64](t)(s.Head(ctx))
		_, node := s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: b.UUID, Reason: "stolen"})
		_, disk := s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: "stolen"})
		for name, err := range map[string]error{"node " + m.Node.ID: node, "disk " + disks[0].ID: disk} {
			WantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), name+" was removed") || !strings.Contains(err.Error(), "its machine is not locked out") {
				t.Errorf("%s: %v", name, err)
			}
		}
		if now := Must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("rejections wrote %d entries", now-head)
		}
		CheckStore(t, s)
	})
}

// TestDisabledThenExpunged checks that a key revoked by a disable gets the expunged
// error once the machine is expunged.
func TestDisabledThenExpunged(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		k := SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		before, _ := LoadMachine(t, s, b.UUID)
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		WantLifecycleState(t, s, before, b.UUID, NoBlockers, lifecycle.Disable)
		_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: b.UUID, Reason: "gone"}))
		_, err = s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeGone)
		CheckStore(t, s)
	})
}

// TestExpungeRacesWithDiskAdoption races two expunges of a node with a disk adoption. The node
// is expunged once, and the disk is either rejected or expunged with it.
func TestExpungeRacesWithDiskAdoption(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		for i, node := range g.Nodes {
			g.ReportDisks(i, DiskInSlot("sdx", fmt.Sprint("X", i)))
			confirm := Must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), node)).ServerUUID
			var all sync.WaitGroup
			failed, now := make([]error, 3), g.Now.Add(time.Second)
			for who := range 2 {
				all.Go(func() {
					_, failed[who] = s.Nodes.SaveExpunge(t.Context(), now, api.Caller{Operator: fmt.Sprint("client ", who), Role: api.Admin}, node, api.ExpungeRequest{Confirm: confirm, Reason: "on fire"})
				})
			}
			all.Go(func() {
				_, failed[2] = s.At(now, Ada).AdoptDisk(t.Context(), node, api.AdoptDiskRequest{Disk: fmt.Sprint("X", i)})
			})
			all.Wait()
			for who, err := range failed {
				if err != nil && !api.IsCode(err, api.CodeConflict) {
					t.Errorf("%d: %v", who, err)
				}
			}
			if failed[0] != nil && failed[1] != nil {
				t.Errorf("both expunges failed: %v, %v", failed[0], failed[1])
			}
			d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), node))
			adopted := false
			for _, k := range d.Disks {
				adopted = adopted || k.Disk.Serial == fmt.Sprint("X", i)
				if k.Policy != api.DiskPolicyExpunged {
					t.Errorf("disk %s is %s, and its node %s", k.ID, k.Policy, d.Policy)
				}
			}
			if d.Policy != api.PolicyExpunged || adopted != (failed[2] == nil) {
				t.Errorf("policy %s, disk adopted: %v, adoption error: %v", d.Policy, adopted, failed[2])
			}
			if n := CountAuditEntries(t, s, "node/"+node, "expunge"); n != 1 {
				t.Errorf("it was expunged %d times", n)
			}
		}
		CheckStore(t, s)
	})
}

// A NIC that an expunged machine never booted from also stays blocked until the machine
// is readmitted.
func TestExpungeBlocksUnboundNIC(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Enroll))
		token, secret, err := s.Registration.CreateEnrollmentToken(ctx, StartTime, Ada, api.IssueEnrollmentTokenRequest{})
		if err != nil {
			t.Fatal(err)
		}
		node := Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, b.EnrollRequest(token, secret, 0))).NodeID
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: b.UUID, Reason: "stolen"}))
		Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime))
		if _, err := s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Reactivate); err == nil || !strings.Contains(err.Error(), "readmit") {
			t.Fatalf("reactivating it: %v", err)
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Readmit))
		Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Reactivate))
	})
}
