package fleet

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// reportPool reports a pool that has one group of the given disks and tolerates the given
// number of failures.
func reportPool(t testing.TB, s *Fleet, node string, bears int, disks ...api.NodeDisk) {
	t.Helper()
	p := inventory.Pool{Kind: api.ZFS, GUID: "1", Groups: []inventory.PoolGroup{{Type: "mirror", FaultTolerance: bears}}}
	for _, d := range disks {
		p.Groups[0].Members = append(p.Groups[0].Members, inventory.PoolMember{Identity: d.Disk.Identity(), Name: d.Disk.Path, State: inventory.MemberOnline})
	}
	reportProfile(t, s, node, inventory.Profile{Pool: &p})
}

func reportProfile(t testing.TB, s *Fleet, node string, current inventory.Profile) {
	t.Helper()
	text, err := json.Marshal(current)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.At(startTime, api.Caller{NodeID: node}).LinkProfile(t.Context(), api.Profile{Profile: text}); err != nil {
		t.Fatal(err)
	}
	if err := s.Delivery.WriteLinks(t.Context(), startTime, []presence.NodeSeen{{NodeID: node, At: startTime, Poll: api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b"}}}); err != nil {
		t.Fatal(err)
	}
}

// TestPoolMemberRemovalRequiresRedundancy checks that a pool member can be removed only
// if the agent's last report shows that the pool can spare it, and that the removal
// appears in the node's declaration, whoever wrote it.
func TestPoolMemberRemovalRequiresRedundancy(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		node := m.Node.ID
		disks := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks
		refused := func(i int, reason string) {
			t.Helper()
			for _, e := range []api.Event{lifecycle.RemoveDisk, lifecycle.ExpungeDisk} {
				var x *api.ExpungeRequest
				if e == lifecycle.ExpungeDisk {
					x = &api.ExpungeRequest{Confirm: disks[i].ID, Reason: "gone"}
				}
				_, err := s.Hardware.ChangeDisk(ctx, startTime, ada, disks[i].ID, e, x)
				wantCode(t, err, api.CodeConflict)
				if p := err.(*api.Problem); !strings.Contains(p.Detail, reason) || fmt.Sprint(p.Allowed) != "[replace]" {
					t.Errorf("%s: %v", e, err)
				}
			}
		}
		wantDeclared := func(want string) {
			t.Helper()
			refs := []resource.Ref{}
			d := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0))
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
		reportProfile(t, s, node, inventory.Profile{})
		refused(0, "has not reported an open pool")
		reportPool(t, s, node, 0, disks[0])
		refused(0, "no redundancy")
		wantDeclared("[]")
		reportPool(t, s, node, 1, disks...)
		must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.RemoveDisk, nil))
		wantDeclared("[$0]")
		refused(1, "1 other disk being removed")
		must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.KeepDisk, nil))
		wantDeclared("[]")

		// Pool resources in a node's own declaration are ignored.
		file := resource.Resource{File: &resource.File{Path: "/etc/motd"}}
		other := resource.Resource{FormerMember: &resource.FormerMember{Identity: "wwn 1"}}
		must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, resource.Declaration{Resources: []resource.Resource{other, file}}))
		wantDeclared("[file:/etc/motd]")
		c := must[api.Claim](t)(s.At(startTime, scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: disks[0].ID, Holder: "ceph"}))
		must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.RemoveDisk, nil))
		sync := func() {
			t.Helper()
			if err := s.Planning.SyncPoolMembership(ctx, startTime, api.SystemCaller, []string{node}); err != nil {
				t.Error(err)
			}
		}
		sync()
		wantDeclared("[file:/etc/motd]") // the disk is still claimed
		must[api.Claim](t)(s.At(startTime, scheduler).ReleaseClaim(ctx, c.ID))
		sync()
		wantDeclared("[file:/etc/motd $0]")
		before := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)).Generation
		sync()
		if now := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)).Generation; now != before {
			t.Errorf("generation changed from %d to %d without a change", before, now)
		}
		d := must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, node)).Declaration
		d.Generation, d.Resources = 0, slices.DeleteFunc(d.Resources, func(r resource.Resource) bool { return r.FormerMember == nil })
		must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, d))
		wantDeclared("[$0]")
		execSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+disks[0].ID+"'")
		must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, resource.Declaration{Resources: []resource.Resource{}}))
		wantDeclared("[$0]") // a decommissioned disk stays out
		checkStore(t, s)
	})
}

// TestPoolChangeDuringPendingPlan checks that removing a disk before a target is delivered does not
// use up the target's generation, and is delivered with it.
func TestPoolChangeDuringPendingPlan(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		disks := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[0])).Disks
		reportPool(t, s, nodes[0], 1, disks...)
		b := s.mustSetTarget(t, childBlueprint(nil, "b1", nodes))
		if _, err := s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.RemoveDisk, nil); err != nil {
			t.Fatal(err)
		}
		planned := resource.Declaration{Generation: b.Nodes[0].Generation, Resources: []resource.Resource{{Package: &resource.Package{Name: "chrony"}}}}
		if err := s.Planning.PublishDeclaration(ctx, startTime, api.SystemCaller, nodes[0], b.ID, planned); err != nil {
			t.Fatal(err)
		}
		if n := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, nodes[0], 0)); len(n.Declaration.Resources) != 2 {
			t.Errorf("declared %+v, want both the planned resource and the disk removal", n.Declaration.Resources)
		}
	})
}
