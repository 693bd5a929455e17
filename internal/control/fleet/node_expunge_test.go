package fleet

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/domain/lifecycle"
)

// TestExpunge checks that an expunge is atomic, and that the machine cannot return
// without an operator.
func TestExpunge(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		k := setUpNode(t, s, b, startTime)
		before, m := loadMachine(t, s, b.uuid)
		insertPlacement(t, s, m.Node.ID, "p1", "service", "placed")
		must[api.RootPasswordSet](t)(s.At(startTime, ada).SetRootPassword(ctx, b.uuid, api.RootPassword{Password: "a root password"}))
		for _, name := range []string{"b1", "b2", "b3"} {
			if err := s.Netboot.SaveBooterStatus(ctx, startTime, booterCaller, api.BooterStatus{Booter: name}); err != nil {
				t.Fatal(err)
			}
		}
		_, err := s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: "another", Reason: "gone"})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.Nodes.SaveExpunge(ctx, startTime, ada, "no-such-node", api.ExpungeRequest{Confirm: b.serial, Reason: "gone"})
		wantCode(t, err, api.CodeNotFound)
		d := must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: b.serial, Reason: "stolen"}))
		wantLifecycleState(t, s, before, b.uuid, noBlockers, lifecycle.Expunge)
		if d.Policy != api.PolicyExpunged || d.Expunged == nil || d.Expunged.Reason != "stolen" || d.Placements[0].State != api.PlacementLost {
			t.Errorf("expunged: %+v", d)
		}
		if es := must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "placement/p1"})); len(es) != 1 || es[0].Action != "lost_placement" {
			t.Errorf("the lost placement's events: %+v", es)
		}

		// Two of three booters have followed the feed to the expunge.
		s.Netboot.RecordBooterPosition(startTime, "b1", d.Expunged.Seq)
		s.Netboot.RecordBooterPosition(startTime, "b3", d.Expunged.Seq+1)
		s.Netboot.RecordBooterPosition(startTime, "b2", d.Expunged.Seq-1)
		if err := s.FlushLastSeen(ctx, startTime); err != nil {
			t.Fatal(err)
		}
		d = must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID))
		var confirmed []bool
		for _, c := range d.Expunged.Booters {
			confirmed = append(confirmed, c.Confirmed)
		}
		if !slices.Equal(confirmed, []bool{true, false, true}) {
			t.Errorf("booters: %+v", d.Expunged.Booters)
		}

		refused := func(when string, registered bool) {
			t.Helper()
			_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
			wantCode(t, err, api.CodeGone)
			if p := err.(*api.Problem); p.Type != api.TypeExpunged || p.Status != 410 {
				t.Errorf("%s: %+v", when, p)
			}
			wrong := k.APIKey[:len(k.APIKey)-12] + "AAAAAAAAAAAA"
			_, err = s.Auth.VerifySecret(ctx, startTime, wrong, "")
			wantCode(t, err, api.CodeUnauthenticated)
			for name, f := range map[string]func() error{
				"register": func() error {
					_, err := s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest())
					return err
				},
				"announce": func() error {
					_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s9"))
					return err
				},
			} {
				if err := f(); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "an operator must readmit it first") {
					t.Errorf("%s, %s: %v", when, name, err)
				}
			}
			rec := must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: b.mac, At: startTime}}))
			if rec[0].State != api.BootDecommissioned {
				t.Errorf("%s: its record is %s", when, rec[0].State)
			}
			if registered {
				_, err = s.At(startTime, ada).TransitionBootRecord(ctx, b.mac, lifecycle.Reactivate)
				wantCode(t, err, api.CodeConflict)
				_, err = s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset)
				wantCode(t, err, api.CodeConflict)
			}
		}
		refused("expunged", true)
		_, err = s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Readmit) // its node is not decommissioned yet
		wantCode(t, err, api.CodeConflict)
		_, err = s.At(startTime, ada).TransitionNode(ctx, m.Node.ID, lifecycle.Resume)
		wantCode(t, err, api.CodeConflict)
		at, _ := loadMachine(t, s, b.uuid)
		s.mustExpire(t, startTime)
		wantLifecycleState(t, s, at, b.uuid, noBlockers, lifecycle.DecommissionNode)
		refused("decommissioned", true)
		if err := s.At(startTime, ada).DeleteRegistration(ctx, b.uuid); err != nil {
			t.Fatal(err)
		}
		refused("deleted", false)
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Readmit))
		must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest()))
		_, err = s.Auth.VerifySecret(ctx, startTime, k.APIKey, "") // the old key stays revoked
		wantCode(t, err, api.CodeGone)
		checkStore(t, s)
	})
}

// TestRepeatedExpunge checks that repeating an expunge succeeds and writes nothing, and
// that a different reason gets an error describing the first expunge.
func TestRepeatedExpunge(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		_, err := s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Readmit)
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "is not expunged") {
			t.Error(err)
		}
		expunge := func(reason string) error {
			_, err := s.Nodes.SaveExpunge(ctx, startTime.Add(time.Hour), ada, m.Node.ID, api.ExpungeRequest{Confirm: b.uuid, Reason: reason})
			return err
		}
		wantCode(t, expunge(""), api.CodeInvalid)
		wantCode(t, expunge(" \t"), api.CodeInvalid)
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: b.uuid, Reason: "stolen"}))
		head := must[int64](t)(s.Head(ctx))
		if err := expunge("stolen"); err != nil {
			t.Errorf("again: %v", err)
		}
		err = expunge("sold")
		wantCode(t, err, api.CodeConflict)
		for _, part := range []string{"node " + m.Node.ID, "already", startTime.UTC().Format(time.RFC3339), ada.String(), "stolen", "nothing was changed"} {
			if !strings.Contains(err.Error(), part) {
				t.Errorf("%q is not in: %v", part, err)
			}
		}
		if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)); d.Expunged.Reason != "stolen" || !d.Expunged.At.Equal(startTime) {
			t.Errorf("its tombstone: %+v", d.Expunged)
		}
		if now := must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("repetitions wrote %d entries", now-head)
		}
		checkStore(t, s)
	})
}

// TestExpungeAfterFactoryReset checks that a node or disk ended by a factory reset is not
// reported as expunged, since its machine is not locked out.
func TestExpungeAfterFactoryReset(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		disks := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)).Disks
		if len(disks) == 0 {
			t.Fatal("the machine has no disk")
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset))
		head := must[int64](t)(s.Head(ctx))
		_, node := s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: b.uuid, Reason: "stolen"})
		_, disk := s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: "stolen"})
		for name, err := range map[string]error{"node " + m.Node.ID: node, "disk " + disks[0].ID: disk} {
			wantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), name+" was removed") || !strings.Contains(err.Error(), "its machine is not locked out") {
				t.Errorf("%s: %v", name, err)
			}
		}
		if now := must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("rejections wrote %d entries", now-head)
		}
		checkStore(t, s)
	})
}

// TestDisabledThenExpunged checks that a key revoked by a disable gets the expunged
// error once the machine is expunged.
func TestDisabledThenExpunged(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		k := setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		before, _ := loadMachine(t, s, b.uuid)
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
		wantLifecycleState(t, s, before, b.uuid, noBlockers, lifecycle.Disable)
		_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: b.uuid, Reason: "gone"}))
		_, err = s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeGone)
		checkStore(t, s)
	})
}

// TestExpungeRacesWithDiskAdoption races two expunges of a node with a disk adoption. The node
// is expunged once, and the disk is either rejected or expunged with it.
func TestExpungeRacesWithDiskAdoption(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newDiskFixture(t, s)
		for i, node := range g.nodes {
			g.reportDisks(i, diskInSlot("sdx", fmt.Sprint("X", i)))
			confirm := must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), node)).ServerUUID
			var all sync.WaitGroup
			failed, now := make([]error, 3), g.now.Add(time.Second)
			for who := range 2 {
				all.Go(func() {
					_, failed[who] = s.Nodes.SaveExpunge(t.Context(), now, api.Caller{Operator: fmt.Sprint("client ", who), Role: api.Admin}, node, api.ExpungeRequest{Confirm: confirm, Reason: "on fire"})
				})
			}
			all.Go(func() {
				_, failed[2] = s.At(now, ada).AdoptDisk(t.Context(), node, api.AdoptDiskRequest{Disk: fmt.Sprint("X", i)})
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
			d := must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), node))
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
			if n := countAuditEntries(t, s, "node/"+node, "expunge"); n != 1 {
				t.Errorf("it was expunged %d times", n)
			}
		}
		checkStore(t, s)
	})
}

// A NIC that an expunged machine never booted from also stays blocked until the machine
// is readmitted.
func TestExpungeBlocksUnboundNIC(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		must[api.BootRecord](t)(s.At(startTime, ada).TransitionBootRecord(ctx, b.mac, lifecycle.Enroll))
		token, secret, err := s.Registration.CreateEnrollmentToken(ctx, startTime, ada, api.IssueEnrollmentTokenRequest{})
		if err != nil {
			t.Fatal(err)
		}
		node := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, b.enrollRequest(token, secret, 0))).NodeID
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: b.uuid, Reason: "stolen"}))
		must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime))
		if _, err := s.At(startTime, ada).TransitionBootRecord(ctx, b.mac, lifecycle.Reactivate); err == nil || !strings.Contains(err.Error(), "readmit") {
			t.Fatalf("reactivating it: %v", err)
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Readmit))
		must[api.BootRecord](t)(s.At(startTime, ada).TransitionBootRecord(ctx, b.mac, lifecycle.Reactivate))
	})
}
