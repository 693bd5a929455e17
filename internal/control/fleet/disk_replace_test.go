package fleet

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// TestReplaceDisk checks the preconditions of a disk replacement, the declaration that
// results, and that it can be canceled until the agent reports it done.
func TestReplaceDisk(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newDiskFixture(t, s)
		node := g.nodes[0]
		disks := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks
		refused := func(diskID, by, reason string) {
			t.Helper()
			if _, err := s.At(g.now, ada).ReplaceDisk(ctx, diskID, api.ReplaceDiskRequest{By: by}); err == nil || !strings.Contains(err.Error(), reason) {
				t.Errorf("replacing %s with %s: got %v, want %q", diskID, by, err, reason)
			}
		}
		replace := func(diskID, by string) api.NodeDisk {
			t.Helper()
			return must[api.NodeDisk](t)(s.At(g.now, ada).ReplaceDisk(ctx, diskID, api.ReplaceDiskRequest{By: by}))
		}
		wantDeclared := func(oneOf ...string) {
			t.Helper()
			refs := []string{}
			if d := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)); d.Declaration != nil {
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
		x := func(name string) string { return diskInSlot("sd"+strings.ToLower(name[:1]), name).Identity() }
		small, full, a, b, c := diskInSlot("sds", "S1"), diskInSlot("sdf", "F1"), diskInSlot("sda", "A1"), diskInSlot("sdb", "B1"), diskInSlot("sdc", "C1")
		for _, d := range []*api.HardwareDisk{&full, &a, &b, &c} {
			d.Size = disks[0].Disk.Size
		}
		small.Size = disks[0].Disk.Size - 1
		full.Contents = []api.Content{{Kind: "ext4"}}
		g.reportDisks(0, small, full, a, b, c)

		reportProfile(t, s, node, inventory.Profile{})
		refused(disks[0].ID, "A1", "has not reported an open pool")
		reportPool(t, s, node, 1, disks...)
		refused(disks[0].ID, "none", "no disk with the serial number")
		refused(disks[0].ID, "S1", "too small")
		refused(disks[0].ID, "F1", "it contains ext4")
		refused(disks[0].ID, disks[0].ID, "it is the same disk")
		refused(disks[0].ID, disks[1].ID, "it is already in the pool")
		refused("none", "A1", "there is no disk")
		data := must[api.AdoptedDisk](t)(g.adopt(0, "C1"))
		refused(data.ID, "A1", "it is not in its node's pool")
		claim := must[api.Claim](t)(s.At(g.now, scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: data.ID, Holder: "ceph"}))
		refused(disks[0].ID, data.ID, "it is claimed by ceph")
		must[api.Claim](t)(s.At(g.now, scheduler).ReleaseClaim(ctx, claim.ID))
		wantDeclared("")

		old := replace(disks[0].ID, "A1")
		wantDeclared("pool_member:" + x("A1") + ", former_member:$0, after pool_member:" + x("A1"))
		if old.Policy != api.DiskPolicyGracefulRemove || old.ReplacedBy == "" {
			t.Errorf("%+v", old)
		}
		if d := must[api.NodeDisk](t)(findDisk(ctx, s, old.ReplacedBy)); !d.Member || d.Policy != api.DiskPolicyInService || d.Disk.Serial != "A1" {
			t.Errorf("%+v", d)
		}
		head := must[int64](t)(s.Head(ctx))
		for _, name := range []string{"a1", a.Path, old.ReplacedBy, old.ReplacedBy[:28]} {
			if again := replace(disks[0].ID, name); again.ReplacedBy != old.ReplacedBy || must[int64](t)(s.Head(ctx)) != head {
				t.Errorf("repeated with %s: %+v", name, again)
			}
		}
		refused(disks[0].ID, api.ShortID(old.ReplacedBy), "use a longer prefix") // two disks were adopted at the same instant
		refused(old.ReplacedBy, "B1", "it is replacing disk")
		_, err := s.Hardware.ChangeDisk(ctx, g.now, ada, old.ReplacedBy, lifecycle.RemoveDisk, nil)
		wantCode(t, err, api.CodeConflict)

		// Choose a different, already adopted disk. The first choice must leave before
		// it joins.
		then := replace(disks[0].ID, data.ID)
		wantDeclared("former_member:" + x("A1") + ", pool_member:" + x("C1") + ", after former_member:" + x("A1") + ", former_member:$0, after pool_member:" + x("C1"))
		if d := must[api.NodeDisk](t)(findDisk(ctx, s, old.ReplacedBy)); d.Policy != api.DiskPolicyGracefulRemove || then.ReplacedBy != data.ID {
			t.Errorf("%+v %+v", d, then)
		}
		refused(disks[1].ID, data.ID, "as the replacement for disk "+disks[0].ID)
		kept := must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, g.now, ada, disks[0].ID, lifecycle.KeepDisk, nil))
		// Disks adopted at the same instant are ordered by their random IDs.
		if wantDeclared("former_member:"+x("A1")+", former_member:"+x("C1"), "former_member:"+x("C1")+", former_member:"+x("A1")); kept.ReplacedBy != "" || kept.Policy != api.DiskPolicyInService {
			t.Errorf("%+v", kept)
		}

		// A completed replacement cannot be canceled.
		last := replace(disks[0].ID, "B1")
		by := must[api.NodeDisk](t)(findDisk(ctx, s, last.ReplacedBy))
		reportPool(t, s, node, 1, disks[1], by)
		_, err = s.Hardware.ChangeDisk(ctx, g.now, ada, disks[0].ID, lifecycle.KeepDisk, nil)
		if wantCode(t, err, api.CodeConflict); !strings.Contains(err.Error(), "has already replaced") {
			t.Error(err)
		}
		execSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+disks[0].ID+"'")
		must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, g.now, ada, by.ID, lifecycle.RemoveDisk, nil))
		checkStore(t, s)
	})
}

// The agent's report decides how a replacement ends, whatever was requested meanwhile.
// It is then no longer declared.
func TestAgentReportDecidesReplacement(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newDiskFixture(t, s)
		node := g.nodes[0]
		disks := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks
		var spare []api.HardwareDisk
		for _, name := range []string{"p", "q", "r", "s"} {
			d := diskInSlot("sd"+name, name+"1")
			d.Size = disks[0].Disk.Size
			spare = append(spare, d)
		}
		g.reportDisks(0, spare...)
		reportPool(t, s, node, 1, disks...)
		now := func(id string) api.NodeDisk { return must[api.NodeDisk](t)(findDisk(ctx, s, id)) }
		replace := func(d api.NodeDisk, by string) api.NodeDisk {
			g.now = g.now.Add(time.Second)
			return now(must[api.NodeDisk](t)(s.At(g.now, ada).ReplaceDisk(ctx, d.ID, api.ReplaceDiskRequest{By: by})).ReplacedBy)
		}
		keep := func(d api.NodeDisk, reason string) {
			t.Helper()
			if _, err := s.Hardware.ChangeDisk(ctx, g.now, ada, d.ID, lifecycle.KeepDisk, nil); (err == nil) != (reason == "") || !strings.Contains(fmt.Sprint(err), reason) {
				t.Fatalf("keeping %s: got %v, want %q", d.Title(), err, reason)
			}
		}
		declared := func(d api.NodeDisk) resource.Resource {
			for _, r := range must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)).Declaration.Resources {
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
			reportPool(t, s, node, 1, disks[1], d)
			if d, old = now(d.ID), now(old.ID); d.Policy != api.DiskPolicyInService || d.Replaces != "" || old.Policy != api.DiskPolicyGracefulRemove || old.ReplacedBy != d.ID {
				t.Errorf("%+v\nreplacing %+v", d, old)
			}
			if r := declared(d); r.Kind() != "" || declared(old).FormerMember == nil {
				t.Errorf("declared: %+v and %+v", r, declared(old))
			}
		}
		decommission := func(d api.NodeDisk) {
			execSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+d.ID+"'")
		}

		// The old disk is kept too late.
		p := replace(disks[0], "p1")
		replace(disks[0], p.ID[:18]) // the ID prefix shown in its title
		reportProfile(t, s, node, inventory.Profile{})
		keep(disks[0], "has not reported an open pool")
		reportPool(t, s, node, 1, disks...)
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
		if err := s.Planning.SyncPoolMembership(ctx, g.now, api.SystemCaller, []string{node}); err != nil || declared(last).PoolMember == nil {
			t.Errorf("%+v, %v", declared(last), err)
		}
		wantReplaced(last, q)
		checkStore(t, s)
	})
}

func findDisk(ctx context.Context, s *Fleet, id string) (d api.NodeDisk, err error) {
	ds, err := api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{})
	for _, k := range ds {
		if k.ID == id {
			d = k
		}
	}
	return d, err
}
