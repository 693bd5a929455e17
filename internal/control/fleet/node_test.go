package fleet

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// TestNodeTransitions checks that the expiry pass moves a node to the state that its policy
// requires.
func TestNodeTransitions(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		k := setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		id := m.Node.ID
		check := func(p api.NodePolicy, st api.NodeState) {
			t.Helper()
			if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, id)); d.Policy != p || d.State != st {
				t.Fatalf("%s/%s, want %s/%s", d.Policy, d.State, p, st)
			}
		}
		raise := func(e api.Event) {
			t.Helper()
			before, _ := loadMachine(t, s, b.uuid)
			must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, id, e))
			wantLifecycleState(t, s, before, b.uuid, noBlockers, e)
		}
		insertPlacement(t, s, id, "p1", "service", "placed")
		raise(lifecycle.NoProvision)
		raise(lifecycle.Quiesce)
		s.mustExpire(t, startTime)
		check(api.PolicyQuiesce, api.NodeInService) // a placement still runs
		execSQL(t, s, "UPDATE placements SET state = 'removed'")
		s.mustExpire(t, startTime)
		check(api.PolicyQuiesce, api.NodeQuiesced)
		raise(lifecycle.Resume)
		s.mustExpire(t, startTime)
		check(api.PolicyInService, api.NodeInService)
		insertPlacement(t, s, id, "p2", "service", "reserved")
		raise(lifecycle.GracefulRemove)
		s.mustExpire(t, startTime)
		check(api.PolicyGracefulRemove, api.NodeInService)
		raise(lifecycle.Resume) // cancels the removal
		raise(lifecycle.GracefulRemove)
		execSQL(t, s, "UPDATE placements SET state = 'removed'")
		before, _ := loadMachine(t, s, b.uuid)
		s.mustExpire(t, startTime)
		check(api.PolicyGracefulRemove, api.NodeDecommissioned)
		wantLifecycleState(t, s, before, b.uuid, noBlockers, lifecycle.DecommissionNode)
		_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.At(startTime, ada).TransitionNode(ctx, id, lifecycle.Resume)
		wantCode(t, err, api.CodeConflict)
		head := must[int64](t)(s.Head(ctx))
		s.mustExpire(t, startTime.Add(time.Hour))
		if now := must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("an idle expiry pass wrote %d entries", now-head)
		}
	})
}

func TestDiskTransitions(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		disks := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)).Disks
		raise := func(e api.Event, x *api.ExpungeRequest, want api.DiskPolicy) {
			t.Helper()
			if d := must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, e, x)); d.Policy != want || d.State != api.DiskInService {
				t.Errorf("%s: %+v", e, d)
			}
			checkStore(t, s)
		}
		reportPool(t, s, m.Node.ID, 1, disks...)
		raise(lifecycle.RemoveDisk, nil, api.DiskPolicyGracefulRemove)
		raise(lifecycle.KeepDisk, nil, api.DiskPolicyInService)
		_, err := s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[1].Disk.Serial, Reason: "gone"})
		wantCode(t, err, api.CodeInvalid)
		raise(lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].Disk.Serial, Reason: "gone"}, api.DiskPolicyExpunged)
		raise(lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: "gone"}, api.DiskPolicyExpunged)
		for reason, code := range map[string]api.Code{"": api.CodeInvalid, " ": api.CodeInvalid, "loud": api.CodeConflict} {
			_, err = s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: reason})
			wantCode(t, err, code)
		}
		_, err = s.Hardware.ChangeDisk(ctx, startTime, ada, disks[0].ID, lifecycle.KeepDisk, nil)
		wantCode(t, err, api.CodeConflict)
		_, err = s.Hardware.ChangeDisk(ctx, startTime, ada, "none", lifecycle.KeepDisk, nil)
		wantCode(t, err, api.CodeNotFound)
		if now := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)).Disks; now[1].Policy != api.DiskPolicyInService {
			t.Error("the other disk was modified")
		}
	})
}
