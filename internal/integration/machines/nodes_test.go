package machines_test

import (
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// TestNodeTransitions checks that the expiry pass moves a node to the state that its policy
// requires.
func TestNodeTransitions(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		PausePlanning(t, s)
		b := MachineNo(1)
		k := SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		id := m.Node.ID
		check := func(p api.NodePolicy, st api.NodeState) {
			t.Helper()
			if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, id)); d.Policy != p || d.State != st {
				t.Fatalf("%s/%s, want %s/%s", d.Policy, d.State, p, st)
			}
		}
		raise := func(e api.Event) {
			t.Helper()
			before, _ := LoadMachine(t, s, b.UUID)
			Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, id, e))
			WantLifecycleState(t, s, before, b.UUID, NoBlockers, e)
		}
		InsertPlacement(t, s, id, "p1", "service", "placed")
		raise(lifecycle.NoProvision)
		raise(lifecycle.Quiesce)
		s.MustExpire(t, StartTime)
		check(api.PolicyQuiesce, api.NodeInService) // a placement still runs
		ExecSQL(t, s, "UPDATE placements SET state = 'removed'")
		s.MustExpire(t, StartTime)
		check(api.PolicyQuiesce, api.NodeQuiesced)
		raise(lifecycle.Resume)
		s.MustExpire(t, StartTime)
		check(api.PolicyInService, api.NodeInService)
		InsertPlacement(t, s, id, "p2", "service", "reserved")
		raise(lifecycle.GracefulRemove)
		s.MustExpire(t, StartTime)
		check(api.PolicyGracefulRemove, api.NodeInService)
		raise(lifecycle.Resume) // cancels the removal
		raise(lifecycle.GracefulRemove)
		ExecSQL(t, s, "UPDATE placements SET state = 'removed'")
		before, _ := LoadMachine(t, s, b.UUID)
		s.MustExpire(t, StartTime)
		check(api.PolicyGracefulRemove, api.NodeDecommissioned)
		WantLifecycleState(t, s, before, b.UUID, NoBlockers, lifecycle.DecommissionNode)
		_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.At(StartTime, Ada).TransitionNode(ctx, id, lifecycle.Resume)
		WantCode(t, err, api.CodeConflict)
		head := Must[int64](t)(s.Head(ctx))
		s.MustExpire(t, StartTime.Add(time.Hour))
		if now := Must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("an idle expiry pass wrote %d entries", now-head)
		}
	})
}

func TestDiskTransitions(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		disks := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)).Disks
		raise := func(e api.Event, x *api.ExpungeRequest, want api.DiskPolicy) {
			t.Helper()
			if d := Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, e, x)); d.Policy != want || d.State != api.DiskInService {
				t.Errorf("%s: %+v", e, d)
			}
			CheckStore(t, s)
		}
		ReportPool(t, s, m.Node.ID, 1, disks...)
		raise(lifecycle.RemoveDisk, nil, api.DiskPolicyGracefulRemove)
		raise(lifecycle.KeepDisk, nil, api.DiskPolicyInService)
		_, err := s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[1].Disk.Serial, Reason: "gone"})
		WantCode(t, err, api.CodeInvalid)
		raise(lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].Disk.Serial, Reason: "gone"}, api.DiskPolicyExpunged)
		raise(lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: "gone"}, api.DiskPolicyExpunged)
		for reason, code := range map[string]api.Code{"": api.CodeInvalid, " ": api.CodeInvalid, "loud": api.CodeConflict} {
			_, err = s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disks[0].ID, Reason: reason})
			WantCode(t, err, code)
		}
		_, err = s.Hardware.ChangeDisk(ctx, StartTime, Ada, disks[0].ID, lifecycle.KeepDisk, nil)
		WantCode(t, err, api.CodeConflict)
		_, err = s.Hardware.ChangeDisk(ctx, StartTime, Ada, "none", lifecycle.KeepDisk, nil)
		WantCode(t, err, api.CodeNotFound)
		if now := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)).Disks; now[1].Policy != api.DiskPolicyInService {
			t.Error("the other disk was modified")
		}
	})
}
