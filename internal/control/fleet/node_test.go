package fleet

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// TestNodeVerbs checks that the expiry pass moves a node to the state that its policy
// requires.
func TestNodeVerbs(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		b := boxNo(1)
		k := member(t, s, b, start)
		_, m := lookAt(t, s, b.uuid)
		id := m.Node.ID
		is := func(p api.NodePolicy, st api.NodeState) {
			t.Helper()
			if d := must[api.NodeDetail](t)(s.Node(ctx, id)); d.Policy != p || d.State != st {
				t.Fatalf("%s/%s, want %s/%s", d.Policy, d.State, p, st)
			}
		}
		raise := func(e api.Event) {
			t.Helper()
			before, _ := lookAt(t, s, b.uuid)
			must[api.Node](t)(s.RaiseNode(ctx, start, ada, id, e))
			rowsSay(t, s, before, b.uuid, nothing, e)
		}
		place(t, s, id, "p1", "service", "placed")
		raise(lifecycle.NoProvision)
		raise(lifecycle.Quiesce)
		s.mustTick(t, start)
		is(api.PolicyQuiesce, api.NodeInService) // a placement still runs
		meddle(t, s, "UPDATE placements SET state = 'removed'")
		s.mustTick(t, start)
		is(api.PolicyQuiesce, api.NodeQuiesced)
		raise(lifecycle.Resume)
		s.mustTick(t, start)
		is(api.PolicyInService, api.NodeInService)
		place(t, s, id, "p2", "service", "reserved")
		raise(lifecycle.GracefulRemove)
		s.mustTick(t, start)
		is(api.PolicyGracefulRemove, api.NodeInService)
		raise(lifecycle.Resume) // cancels the removal
		raise(lifecycle.GracefulRemove)
		meddle(t, s, "UPDATE placements SET state = 'removed'")
		before, _ := lookAt(t, s, b.uuid)
		s.mustTick(t, start)
		is(api.PolicyGracefulRemove, api.NodeDecommissioned)
		rowsSay(t, s, before, b.uuid, nothing, lifecycle.DecommissionNode)
		_, err := s.Authenticate(ctx, start, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.RaiseNode(ctx, start, ada, id, lifecycle.Resume)
		wantCode(t, err, api.CodeConflict)
		head := must[int64](t)(s.Head(ctx))
		s.mustTick(t, start.Add(time.Hour))
		if now := must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("an idle expiry pass wrote %d entries", now-head)
		}
	})
}

func TestDiskVerbs(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		b := boxNo(1)
		member(t, s, b, start)
		_, m := lookAt(t, s, b.uuid)
		disks := must[api.NodeDetail](t)(s.Node(ctx, m.Node.ID)).Disks
		raise := func(e api.Event, x *api.ExpungeRequest, want api.DiskPolicy) {
			t.Helper()
			if d := must[api.NodeDisk](t)(s.RaiseDisk(ctx, start, ada, disks[0].ID, e, x)); d.Policy != want || d.State != api.DiskInService {
				t.Errorf("%s: %+v", e, d)
			}
			healthy(t, s)
		}
		poolSays(t, s, m.Node.ID, 1, disks...)
		raise(lifecycle.RemoveDisk, nil, api.DiskPolicyGracefulRemove)
		raise(lifecycle.KeepDisk, nil, api.DiskPolicyInService)
		_, err := s.RaiseDisk(ctx, start, ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[1].Disk.Serial, Reason: "gone"})
		wantCode(t, err, api.CodeInvalid)
		raise(lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].Disk.Serial, Reason: "gone"}, api.DiskPolicyExpunged)
		raise(lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: "gone"}, api.DiskPolicyExpunged)
		for reason, code := range map[string]api.Code{"": api.CodeInvalid, " ": api.CodeInvalid, "loud": api.CodeConflict} {
			_, err = s.RaiseDisk(ctx, start, ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: reason})
			wantCode(t, err, code)
		}
		_, err = s.RaiseDisk(ctx, start, ada, disks[0].ID, lifecycle.KeepDisk, nil)
		wantCode(t, err, api.CodeConflict)
		_, err = s.RaiseDisk(ctx, start, ada, "none", lifecycle.KeepDisk, nil)
		wantCode(t, err, api.CodeNotFound)
		if now := must[api.NodeDetail](t)(s.Node(ctx, m.Node.ID)).Disks; now[1].Policy != api.DiskPolicyInService {
			t.Error("the other disk was modified")
		}
	})
}
