package fleet

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// poolSays reports a pool that has one group of the given disks and tolerates the given
// number of failures.
func poolSays(t testing.TB, s *Fleet, node string, bears int, disks ...api.NodeDisk) {
	t.Helper()
	p := inventory.Pool{Kind: api.ZFS, GUID: "1", Groups: []inventory.PoolGroup{{Type: "mirror", Bears: bears}}}
	for _, d := range disks {
		p.Groups[0].Members = append(p.Groups[0].Members, inventory.PoolMember{Identity: d.Disk.Identity(), Name: d.Disk.Path, State: inventory.MemberOnline})
	}
	linkedAs(t, s, node, api.Capability, inventory.Profile{Pool: &p})
}

func linkedAs(t testing.TB, s *Fleet, node string, capability int, is inventory.Profile) {
	t.Helper()
	text, err := json.Marshal(is)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.KeepProfile(t.Context(), start, api.Caller{NodeID: node}, api.Profile{Profile: text}); err != nil {
		t.Fatal(err)
	}
	if err := s.KeepLinks(t.Context(), start, []delivery.NodeSeen{{NodeID: node, At: start, Said: api.LinkPoll{Version: "1", Capability: capability, BootID: "b"}}}); err != nil {
		t.Fatal(err)
	}
}

// TestPoolKeepsItsDisks checks that a pool member can be removed only if the agent's
// last report shows that the pool can spare it, and that the removal appears in the
// node's declaration, whoever wrote it.
func TestPoolKeepsItsDisks(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		b := boxNo(1)
		member(t, s, b, start)
		_, m := lookAt(t, s, b.uuid)
		node := m.Node.ID
		disks := must[api.NodeDetail](t)(s.Node(ctx, node)).Disks
		refused := func(i int, why string) {
			t.Helper()
			for _, e := range []api.Event{lifecycle.RemoveDisk, lifecycle.ExpungeDisk} {
				var x *api.ExpungeRequest
				if e == lifecycle.ExpungeDisk {
					x = &api.ExpungeRequest{Confirm: disks[i].ID, Reason: "gone"}
				}
				_, err := s.RaiseDisk(ctx, start, ada, disks[i].ID, e, x)
				wantCode(t, err, api.CodeConflict)
				if p := err.(*api.Problem); !strings.Contains(p.Detail, why) || fmt.Sprint(p.Allowed) != "[replace]" {
					t.Errorf("%s: %v", e, err)
				}
			}
		}
		told := func(want string) {
			t.Helper()
			refs := []resource.Ref{}
			d := must[delivery.News](t)(s.News(ctx, node, 0))
			if d.Newer != nil {
				for _, r := range d.Newer.Resources {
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
		linkedAs(t, s, node, 3, inventory.Profile{})
		refused(0, "too old to report the pool status")
		linkedAs(t, s, node, 4, inventory.Profile{})
		refused(0, "has not reported an open pool")
		poolSays(t, s, node, 0, disks[0])
		refused(0, "no redundancy")
		told("[]")
		poolSays(t, s, node, 1, disks...)
		must[api.NodeDisk](t)(s.RaiseDisk(ctx, start, ada, disks[0].ID, lifecycle.RemoveDisk, nil))
		told("[$0]")
		refused(1, "1 other that is on the way out")
		must[api.NodeDisk](t)(s.RaiseDisk(ctx, start, ada, disks[0].ID, lifecycle.KeepDisk, nil))
		told("[]")

		// Pool resources in a manual declaration are ignored.
		file := resource.Resource{File: &resource.File{Path: "/etc/motd"}}
		other := resource.Resource{FormerMember: &resource.FormerMember{Identity: "wwn 1"}}
		must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, resource.Declaration{Resources: []resource.Resource{other, file}}))
		told("[file:/etc/motd]")
		c := must[api.Claim](t)(s.AddClaim(ctx, start, scheduler, api.CreateClaimRequest{DiskID: disks[0].ID, Holder: "ceph"}))
		must[api.NodeDisk](t)(s.RaiseDisk(ctx, start, ada, disks[0].ID, lifecycle.RemoveDisk, nil))
		tell := func() {
			t.Helper()
			if err := s.TellPools(ctx, start, api.SystemCaller, []string{node}); err != nil {
				t.Error(err)
			}
		}
		tell()
		told("[file:/etc/motd]") // the disk is still claimed
		must[api.Claim](t)(s.ReleaseClaim(ctx, start, scheduler, c.ID))
		tell()
		told("[file:/etc/motd $0]")
		before := must[delivery.News](t)(s.News(ctx, node, 0)).Generation
		tell()
		if now := must[delivery.News](t)(s.News(ctx, node, 0)).Generation; now != before {
			t.Errorf("generation changed from %d to %d without a change", before, now)
		}
		d := must[api.NodeDeclaration](t)(s.Declaration(ctx, node)).Declaration
		d.Generation, d.Resources = 0, slices.DeleteFunc(d.Resources, func(r resource.Resource) bool { return r.FormerMember == nil })
		must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, d))
		told("[$0]")
		meddle(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+disks[0].ID+"'")
		must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, resource.Declaration{Resources: []resource.Resource{}}))
		told("[$0]") // a decommissioned disk stays out
		healthy(t, s)
	})
}

// TestPoolBesideAPlan checks that removing a disk before a target is delivered does not
// use up the target's generation, and is delivered with it.
func TestPoolBesideAPlan(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		disks := must[api.NodeDetail](t)(s.Node(ctx, nodes[0])).Disks
		poolSays(t, s, nodes[0], 1, disks...)
		b := s.mustSet(t, child(nil, "b1", nodes))
		if _, err := s.RaiseDisk(ctx, start, ada, disks[0].ID, lifecycle.RemoveDisk, nil); err != nil {
			t.Fatal(err)
		}
		planned := resource.Declaration{Generation: b.Nodes[0].Generation, Resources: []resource.Resource{{Package: &resource.Package{Name: "chrony"}}}}
		if err := s.Realise(ctx, start, api.SystemCaller, nodes[0], b.ID, planned); err != nil {
			t.Fatal(err)
		}
		if n := must[delivery.News](t)(s.News(ctx, nodes[0], 0)); len(n.Newer.Resources) != 2 {
			t.Errorf("declared %+v, want both the planned resource and the disk removal", n.Newer.Resources)
		}
	})
}
