package machines_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// TestReplaceDisk checks the preconditions of a disk replacement, the declaration that
// results, and that it can be canceled until the agent reports it done.
func TestReplaceDisk(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), NewDiskFixture(t, s)
		node := g.Nodes[0]
		disks := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks
		refused := func(diskID, by, reason string) {
			t.Helper()
			if _, err := s.At(g.Now, Ada).ReplaceDisk(ctx, diskID, api.ReplaceDiskRequest{By: by}); err == nil || !strings.Contains(err.Error(), reason) {
				t.Errorf("replacing %s with %s: got %v, want %q", diskID, by, err, reason)
			}
		}
		replace := func(diskID, by string) api.NodeDisk {
			t.Helper()
			return Must[api.NodeDisk](t)(s.At(g.Now, Ada).ReplaceDisk(ctx, diskID, api.ReplaceDiskRequest{By: by}))
		}
		wantDeclared := func(oneOf ...string) {
			t.Helper()
			refs := []string{}
			if d := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)); d.Declaration != nil {
				for _, r := range d.Declaration.Resources {
					if refs = append(refs, string(r.Ref())); len(r.After) > 0 {
						refs = append(refs, fmt.Sprint("after ", r.After[0]))
					}
				}
			}
			names := strings.NewReplacer("$0", disks[0].Disk.Identity(), "$1", disks[1].Disk.Identity())
			got := strings.Join(refs, ", ")
			if !slices.ContainsFunc(oneOf, func(want string) bool { return got == names.Replace(want) }) {
				t.Errorf("got %s, want one of %q", got, oneOf)
			}
		}
		x := func(name string) string { return DiskInSlot("sd"+strings.ToLower(name[:1]), name).Identity() }
		small, full, a, b, c := DiskInSlot("sds", "S1"), DiskInSlot("sdf", "F1"), DiskInSlot("sda", "A1"), DiskInSlot("sdb", "B1"), DiskInSlot("sdc", "C1")
		for _, d := range []*api.HardwareDisk{&full, &a, &b, &c} {
			d.Size = disks[0].Disk.Size
		}
		small.Size = disks[0].Disk.Size - 1
		full.Contents = []api.Content{{Kind: "ext4"}}
		g.ReportDisks(0, small, full, a, b, c)

		ReportProfile(t, s, node, inventory.Profile{})
		refused(disks[0].ID, "A1", "has not reported an open pool")
		ReportPool(t, s, node, 1, disks...)
		refused(disks[0].ID, "none", "no disk with the serial number")
		refused(disks[0].ID, "S1", "too small")
		refused(disks[0].ID, "F1", "it contains ext4")
		refused(disks[0].ID, disks[0].ID, "it is the same disk")
		refused(disks[0].ID, disks[1].ID, "it is already in the pool")
		refused("none", "A1", "there is no disk")
		data := Must[api.AdoptedDisk](t)(g.Adopt(0, "C1"))
		refused(data.ID, "A1", "it is not in its node's pool")
		claim := Must[api.Claim](t)(s.At(g.Now, Scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: data.ID, Holder: "ceph"}))
		refused(disks[0].ID, data.ID, "it is claimed by ceph")
		Must[api.Claim](t)(s.At(g.Now, Scheduler).ReleaseClaim(ctx, claim.ID))
		wantDeclared("")

		old := replace(disks[0].ID, "A1")
		wantDeclared("pool_member:" + x("A1") + ", former_member:$0, after pool_member:" + x("A1"))
		if old.Policy != api.DiskPolicyGracefulRemove || old.ReplacedBy == "" {
			t.Errorf("%+v", old)
		}
		if d := Must[api.NodeDisk](t)(findDisk(ctx, s, old.ReplacedBy)); !d.Member || d.Policy != api.DiskPolicyInService || d.Disk.Serial != "A1" {
			t.Errorf("%+v", d)
		}
		head := Must[int64](t)(s.Head(ctx))
		for _, name := range []string{"a1", a.Path, old.ReplacedBy, old.ReplacedBy[:28], api.ShortID(old.ReplacedBy)} {
			if again := replace(disks[0].ID, name); again.ReplacedBy != old.ReplacedBy || Must[int64](t)(s.Head(ctx)) != head {
				t.Errorf("repeated with %s: %+v", name, again)
			}
		}
		refused(disks[0].ID, old.ReplacedBy[:13], "use a longer prefix") // two disks were adopted at the same instant
		refused(old.ReplacedBy, "B1", "it is replacing disk")
		_, err := s.Hardware.ChangeDisk(ctx, g.Now, Ada, old.ReplacedBy, lifecycle.RemoveDisk, nil)
		WantCode(t, err, api.CodeConflict)

		// Choose a different, already adopted disk. The first choice must leave before
		// it joins.
		then := replace(disks[0].ID, data.ID)
		wantDeclared("former_member:" + x("A1") + ", pool_member:" + x("C1") + ", after former_member:" + x("A1") + ", former_member:$0, after pool_member:" + x("C1"))
		if d := Must[api.NodeDisk](t)(findDisk(ctx, s, old.ReplacedBy)); d.Policy != api.DiskPolicyGracefulRemove || then.ReplacedBy != data.ID {
			t.Errorf("%+v %+v", d, then)
		}
		refused(disks[1].ID, data.ID, "as the replacement for disk "+disks[0].ID)
		kept := Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, g.Now, Ada, disks[0].ID, lifecycle.KeepDisk, nil))
		// Disks adopted at the same instant are ordered by their random IDs.
		if wantDeclared("former_member:"+x("A1")+", former_member:"+x("C1"), "former_member:"+x("C1")+", former_member:"+x("A1")); kept.ReplacedBy != "" || kept.Policy != api.DiskPolicyInService {
			t.Errorf("%+v", kept)
		}

		// A completed replacement cannot be canceled.
		last := replace(disks[0].ID, "B1")
		by := Must[api.NodeDisk](t)(findDisk(ctx, s, last.ReplacedBy))
		ReportPool(t, s, node, 1, disks[1], by)
		_, err = s.Hardware.ChangeDisk(ctx, g.Now, Ada, disks[0].ID, lifecycle.KeepDisk, nil)
		if WantCode(t, err, api.CodeConflict); !strings.Contains(err.Error(), "has already replaced") {
			t.Error(err)
		}
		ExecSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+disks[0].ID+"'")
		Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, g.Now, Ada, by.ID, lifecycle.RemoveDisk, nil))
		CheckStore(t, s)
	})
}

// The agent's report decides how a replacement ends, whatever was requested meanwhile.
// It is then no longer declared.
func TestAgentReportDecidesReplacement(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), NewDiskFixture(t, s)
		node := g.Nodes[0]
		disks := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks
		var spare []api.HardwareDisk
		for _, name := range []string{"p", "q", "r", "s"} {
			d := DiskInSlot("sd"+name, name+"1")
			d.Size = disks[0].Disk.Size
			spare = append(spare, d)
		}
		g.ReportDisks(0, spare...)
		ReportPool(t, s, node, 1, disks...)
		now := func(id string) api.NodeDisk { return Must[api.NodeDisk](t)(findDisk(ctx, s, id)) }
		replace := func(d api.NodeDisk, by string) api.NodeDisk {
			g.Now = g.Now.Add(time.Second)
			return now(Must[api.NodeDisk](t)(s.At(g.Now, Ada).ReplaceDisk(ctx, d.ID, api.ReplaceDiskRequest{By: by})).ReplacedBy)
		}
		keep := func(d api.NodeDisk, reason string) {
			t.Helper()
			if _, err := s.Hardware.ChangeDisk(ctx, g.Now, Ada, d.ID, lifecycle.KeepDisk, nil); (err == nil) != (reason == "") || !strings.Contains(fmt.Sprint(err), reason) {
				t.Fatalf("keeping %s: got %v, want %q", d.Title(), err, reason)
			}
		}
		declared := func(d api.NodeDisk) resource.Resource {
			for _, r := range Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)).Declaration.Resources {
				if r.Ref().Key() == d.Disk.Identity() {
					return r
				}
			}
			return resource.Resource{}
		}
		guarded := func(d, old api.NodeDisk) {
			t.Helper()
			if f := declared(d).FormerMember; f == nil || f.UnlessReplaced != old.Disk.Identity() {
				t.Errorf("declared for %s: %+v", d.Title(), f)
			}
		}
		wantReplaced := func(d, old api.NodeDisk) {
			t.Helper()
			ReportPool(t, s, node, 1, disks[1], d)
			if d, old = now(d.ID), now(old.ID); d.Policy != api.DiskPolicyInService || d.Replaces != "" || old.Policy != api.DiskPolicyGracefulRemove || old.ReplacedBy != d.ID {
				t.Errorf("%+v\nreplacing %+v", d, old)
			}
			if r := declared(d); r.Kind() != "" || declared(old).FormerMember == nil {
				t.Errorf("declared: %+v and %+v", r, declared(old))
			}
		}
		decommission := func(d api.NodeDisk) {
			ExecSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+d.ID+"'")
		}

		// The old disk is kept too late.
		p := replace(disks[0], "p1")
		replace(disks[0], api.ShortID(p.ID)) // the ID shown in its title
		ReportProfile(t, s, node, inventory.Profile{})
		keep(disks[0], "has not reported an open pool")
		ReportPool(t, s, node, 1, disks...)
		keep(disks[0], "")
		guarded(p, disks[0])
		keep(p, "has not confirmed the cancellation")
		wantReplaced(p, disks[0])

		// A different replacement is chosen too late.
		q, r := replace(p, "q1"), replace(p, "r1")
		guarded(q, p)
		wantReplaced(q, p)
		guarded(r, p)

		// The replacement is a disk that is adopted again.
		decommission(r)
		r = replace(q, "r1")
		last := replace(q, "s1")
		guarded(r, q)

		// Decommissioning the old disk does not prove that the new one has joined.
		decommission(q)
		if err := s.Planning.SyncPoolMembership(ctx, g.Now, api.SystemCaller, []string{node}); err != nil || declared(last).PoolMember == nil {
			t.Errorf("%+v, %v", declared(last), err)
		}
		wantReplaced(last, q)
		CheckStore(t, s)
	})
}

func findDisk(ctx context.Context, s *Fixture, id string) (d api.NodeDisk, err error) {
	ds, err := api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{})
	for _, k := range ds {
		if k.ID == id {
			d = k
		}
	}
	return d, err
}
