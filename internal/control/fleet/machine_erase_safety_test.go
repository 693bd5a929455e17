package fleet

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/power"
	"muster.internal/internal/domain/lifecycle"
)

func (g *machineErasureFixture) requestPower(action api.PowerAction) error {
	return errorOf(g.s.Power.QueueRequest(g.t.Context(), g.now, ada, api.PowerRequest{Machines: []string{g.uuid}, Action: action}, nil, nil))
}

func TestErasingMachineStaysOffForOperator(t *testing.T) {
	for _, off := range []api.PowerAction{api.PowerActionOff, api.PowerActionShutdown} {
		t.Run(string(off), func(t *testing.T) {
			g := newMachineErasureFixture(t, openFleet(t, sqliteURL(t)))
			confirmTestBMC(t, g.s, g.uuid)
			must[api.Node](t)(g.s.At(g.now, ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{Erase: g.approval()}))
			must[int](t)(g.s.Nodes.AdvanceNodes(t.Context(), g.now))
			mustSucceed(t, g.requestPower(off))
			g.wantPower(off, api.PowerOff)
			wantErrorText(t, g.registerKey(g.mac, "impostor"), "until its BMC has restarted it")
			g.wantPower("", api.PowerOff)
			mustSucceed(t, g.requestPower(api.PowerActionIdentifyOn))
			g.wantPower(api.PowerActionIdentifyOn, api.PowerOff)
			g.wantPower("", api.PowerOff)

			mustSucceed(t, g.requestPower(api.PowerActionOn))
			g.wantPower(api.PowerActionOn, api.PowerOn)
			g.boot("first")
			g.wantPower("", api.PowerOff) // a power cut
			wantErrorText(t, g.registerKey(g.mac, "impostor"), "until its BMC has restarted it")
			g.wantPower(api.PowerActionOn, api.PowerOn)
		})
	}
}

func TestOverdueErasureDoesNotRestartMachine(t *testing.T) {
	g := newMachineErasureFixture(t, openFleet(t, sqliteURL(t)))
	confirmTestBMC(t, g.s, g.uuid)
	must[api.Node](t)(g.s.At(g.now, ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	must[int](t)(g.s.Nodes.AdvanceNodes(t.Context(), g.now))
	g.now = g.now.Add(lifecycle.ErasureTimeout(api.ErasureWaiting))
	g.wantPower("", api.PowerOn)
	mustSucceed(t, g.requestPower(api.PowerActionCycle))
	g.wantPower(api.PowerActionCycle, api.PowerOn)
	mustSucceed(t, g.registerKey(g.mac, "late"))
	if offered := must[api.MachineErasureReceipt](t)(g.ask("late", g.self)).Erasures; len(offered) > 0 {
		t.Errorf("an expired approval erases %d disks", len(offered))
	}
}

func TestExpungedMachineIsNotPoweredOnForStaleBooter(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	g := newMachineErasureFixture(t, s)
	confirmTestBMC(t, s, g.uuid)
	mustSucceed(t, s.Netboot.SaveBooterStatus(t.Context(), g.now, booterCaller, api.BooterStatus{Booter: "b1"}))
	mustSucceed(t, g.expunge(g.approval()))
	g.wantPower(api.PowerActionOff, api.PowerOff)
	g.wantPower("", api.PowerOff)
	wantErrorText(t, g.requestPower(api.PowerActionOn), "booter b1 has not received")

	// The node's old software must not get a key by ignoring a shutdown.
	mustSucceed(t, g.requestPower(api.PowerActionShutdown))
	mustSucceed(t, s.Power.ReleaseBMC(t.Context(), g.now, leaseBMCs(t, s, g.now, 1)[0], power.PowerObservation{State: api.PowerOn, At: g.now}, "it is still on"))
	wantErrorText(t, g.registerKey(g.mac, "old software"), "until its BMC has restarted it")

	s.Netboot.RecordBooterPosition(g.now, "b1", must[int64](t)(s.ChangeHead(t.Context())))
	mustSucceed(t, g.requestPower(api.PowerActionOn))
}

func TestExpungeWithdrawsErasureOfGracefulRemoval(t *testing.T) {
	remove := func(t *testing.T) *machineErasureFixture {
		g := newMachineErasureFixture(t, openFleet(t, sqliteURL(t)))
		must[api.Node](t)(g.s.At(g.now, ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{Erase: g.approval()}))
		return g
	}
	t.Run("node", func(t *testing.T) {
		g := remove(t)
		wantErrorText(t, errorOf(g.s.At(g.now, ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{KeepBootRecords: true})), "is to be erased")
		mustSucceed(t, g.expunge(nil))
		g.wantAll(api.ErasureCanceled, "expunged before its data had moved", false)
	})
	t.Run("node, approved again", func(t *testing.T) {
		g := remove(t)
		mustSucceed(t, g.expunge(g.approval()))
		g.wantAll(api.ErasureWaiting, "", true)
	})
	t.Run("disk", func(t *testing.T) {
		g := newErasureFixture(t, openFleet(t, sqliteURL(t)))
		must[api.AdoptedDisk](t)(g.adopt(0, "X2"))
		r := g.request("X2")
		r.Removal = lifecycle.RemoveDisk
		e := must[api.Erasure](t)(g.erase(r))
		mustSucceed(t, errorOf(g.s.Hardware.ChangeDisk(t.Context(), g.now, ada, e.DiskID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: e.DiskID, Reason: "failing"})))
		g.want(e, api.ErasureCanceled, "expunged before its data had moved")
	})
}

func TestMachineErasureSparesDiskOfAnotherNode(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newMachineErasureFixture(t, s)
		volume := diskInSlot("sdz", "LUN7", api.Content{Kind: "xfs"})
		volume.WWN = "0x600a098038303053453f463045727a6d"
		skipped := func() int {
			return len(must[api.MachineErasurePlan](t)(s.Erasure.PlanMachineErasure(t.Context(), g.node)).Skipped)
		}
		g.reportDisks(0, volume)
		execSQL(t, s, "INSERT INTO evidence (kind, value, machine_id) SELECT 'disk', '"+volume.Identity()+"', machine_id FROM machines")
		g.reportDisks(1, volume)
		if skipped() != 1 {
			t.Error("the plan includes a volume that another node has")
		}
		if g.reportDisks(1); skipped() != 0 {
			t.Error("the plan leaves out a volume that the other node no longer has")
		}

		mustSucceed(t, g.expunge(g.approval()))
		g.reportDisks(1, volume)
		g.self.Disks = append(g.self.Disks, volume.Disk)
		mustSucceed(t, g.registerKey(g.mac, "k"))
		for _, r := range must[api.MachineErasureReceipt](t)(g.ask("k", g.self)).Erasures {
			if proceed := must[bool](t)(g.send("k", api.ErasureReport{ID: r.ID, Start: &r.Disk})); proceed == (r.Disk.Serial == "LUN7") {
				t.Errorf("the erasure of %s may start: %v", r.Disk.Serial, proceed)
			}
		}
	})
}
