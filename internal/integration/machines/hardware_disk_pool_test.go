package machines_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// TestPoolMemberRemovalRequiresRedundancy checks that a pool member can be removed only
// if the agent's last report shows that the pool can spare it, and that the removal
// appears in the node's declaration, whoever wrote it.
func TestPoolMemberRemovalRequiresRedundancy(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		node := m.Node.ID
		disks := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks
		refused := func(i int, reason string) {
			t.Helper()
			for _, e := range []api.Event{lifecycle.RemoveDisk, lifecycle.ExpungeDisk} {
				var x *api.ExpungeRequest
				if e == lifecycle.ExpungeDisk {
					x = &api.ExpungeRequest{Confirm: disks[i].ID, Reason: "gone"}
				}
				_, err := s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[i].ID, e, x)
				WantCode(t, err, api.CodeConflict)
				if p := err.(*api.Problem); !strings.Contains(p.Detail, reason) || fmt.Sprint(p.Allowed) != "[replace]" {
					t.Errorf("%s: %v", e, err)
				}
			}
		}
		wantDeclared := func(want string) {
			t.Helper()
			refs := []resource.Ref{}
			d := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0))
			if d.Declaration != nil {
				for _, r := range d.Declaration.Resources {
					refs = append(refs, r.Ref())
				}
			}
			for i, k := range disks {
				want = strings.ReplaceAll(want, fmt.Sprint("$", i), "former_member:"+k.Disk.Identity())
			}
			if got := fmt.Sprint(refs); got != want {
				t.Errorf("generation %d: got %s, want %s", d.Generation, got, want)
			}
		}
		refused(0, "the agent has never connected")
		ReportProfile(t, s, node, inventory.Profile{})
		refused(0, "has not reported an open pool")
		ReportPool(t, s, node, 0, disks[0])
		refused(0, "no redundancy")
		wantDeclared("[]")
		ReportPool(t, s, node, 1, disks...)
		Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.RemoveDisk, nil))
		wantDeclared("[$0]")
		refused(1, "1 other disk being removed")
		Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.KeepDisk, nil))
		wantDeclared("[]")

		// Pool resources in a node's own declaration are ignored.
		file := resource.Resource{File: &resource.File{Path: "/etc/motd"}}
		other := resource.Resource{FormerMember: &resource.FormerMember{Identity: "wwn 1"}}
		Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, resource.Declaration{Resources: []resource.Resource{other, file}}))
		wantDeclared("[file:/etc/motd]")
		c := Must[api.Claim](t)(s.At(StartTime, Scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: disks[0].ID, Holder: "ceph"}))
		Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.RemoveDisk, nil))
		sync := func() {
			t.Helper()
			if err := s.Planning.SyncPoolMembership(ctx, StartTime, api.SystemCaller, []string{node}); err != nil {
				t.Error(err)
			}
		}
		sync()
		wantDeclared("[file:/etc/motd]") // the disk is still claimed
		Must[api.Claim](t)(s.At(StartTime, Scheduler).ReleaseClaim(ctx, c.ID))
		sync()
		wantDeclared("[file:/etc/motd $0]")
		before := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)).Generation
		sync()
		if now := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)).Generation; now != before {
			t.Errorf("generation changed from %d to %d without a change", before, now)
		}
		d := Must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, node)).Declaration
		d.Generation, d.Resources = 0, slices.DeleteFunc(d.Resources, func(r resource.Resource) bool { return r.FormerMember == nil })
		Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, d))
		wantDeclared("[$0]")
		ExecSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+disks[0].ID+"'")
		Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, resource.Declaration{Resources: []resource.Resource{}}))
		wantDeclared("[$0]") // a decommissioned disk stays out
		CheckStore(t, s)
	})
}

// TestPoolChangeDuringPendingPlan checks that removing a disk before a target is delivered does not
// use up the target's generation, and is delivered with it.
func TestPoolChangeDuringPendingPlan(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		disks := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[0])).Disks
		ReportPool(t, s, nodes[0], 1, disks...)
		b := s.MustSetTarget(t, ChildBlueprint(nil, "b1", nodes))
		if _, err := s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.RemoveDisk, nil); err != nil {
			t.Fatal(err)
		}
		planned := resource.Declaration{Generation: b.Nodes[0].Generation, Resources: []resource.Resource{{Package: &resource.Package{Name: "chrony"}}}}
		if err := s.Planning.PublishDeclaration(ctx, StartTime, api.SystemCaller, nodes[0], b.ID, planned); err != nil {
			t.Fatal(err)
		}
		if n := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, nodes[0], 0)); len(n.Declaration.Resources) != 2 {
			t.Errorf("declared %+v, want both the planned resource and the disk removal", n.Declaration.Resources)
		}
	})
}
