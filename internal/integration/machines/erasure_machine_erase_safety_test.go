package machines_test

import (
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/power"
	"muster.internal/internal/domain/lifecycle"
)

func (g *machineErasureFixture) requestPower(action api.PowerAction) error {
	return ErrorOf(g.Fixture.Power.QueueRequest(g.T.Context(), g.Now, Ada, api.PowerRequest{Machines: []string{g.UUID}, Action: action}, nil, nil))
}

func TestErasingMachineStaysOffForOperator(t *testing.T) {
	for _, off := range []api.PowerAction{api.PowerActionOff, api.PowerActionShutdown} {
		t.Run(string(off), func(t *testing.T) {
			g := newMachineErasureFixture(t, NewFixture(t, SQLiteURL(t)))
			ConfirmBMC(t, g.Fixture, g.UUID)
			Must[api.Node](t)(g.Fixture.At(g.Now, Ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{Erase: g.approval()}))
			Must[int](t)(g.Fixture.Nodes.AdvanceNodes(t.Context(), g.Now))
			MustSucceed(t, g.requestPower(off))
			g.wantPower(off, api.PowerOff)
			WantErrorText(t, g.registerKey(g.MAC, "impostor"), "until its BMC has restarted it")
			g.wantPower("", api.PowerOff)
			MustSucceed(t, g.requestPower(api.PowerActionIdentifyOn))
			g.wantPower(api.PowerActionIdentifyOn, api.PowerOff)
			g.wantPower("", api.PowerOff)

			MustSucceed(t, g.requestPower(api.PowerActionOn))
			g.wantPower(api.PowerActionOn, api.PowerOn)
			g.boot("first")
			g.wantPower("", api.PowerOff) // a power cut
			WantErrorText(t, g.registerKey(g.MAC, "impostor"), "until its BMC has restarted it")
			g.wantPower(api.PowerActionOn, api.PowerOn)
		})
	}
}

func TestOverdueErasureDoesNotRestartMachine(t *testing.T) {
	g := newMachineErasureFixture(t, NewFixture(t, SQLiteURL(t)))
	ConfirmBMC(t, g.Fixture, g.UUID)
	Must[api.Node](t)(g.Fixture.At(g.Now, Ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	Must[int](t)(g.Fixture.Nodes.AdvanceNodes(t.Context(), g.Now))
	g.Now = g.Now.Add(lifecycle.ErasureTimeout(api.ErasureWaiting))
	g.wantPower("", api.PowerOn)
	MustSucceed(t, g.requestPower(api.PowerActionCycle))
	g.wantPower(api.PowerActionCycle, api.PowerOn)
	MustSucceed(t, g.registerKey(g.MAC, "late"))
	if offered := Must[api.MachineErasureReceipt](t)(g.ask("late", g.self)).Erasures; len(offered) > 0 {
		t.Errorf("an expired approval erases %d disks", len(offered))
	}
}

func TestExpungedMachineIsNotPoweredOnForStaleBooter(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	g := newMachineErasureFixture(t, s)
	ConfirmBMC(t, s, g.UUID)
	AddBooter(t, s, "b1", "admin")
	MustSucceed(t, s.At(g.Now, BooterCaller).ReportBooter(t.Context(), api.BooterStatus{Booter: "b1"}))
	MustSucceed(t, g.expunge(g.approval()))
	g.wantPower(api.PowerActionOff, api.PowerOff)
	g.wantPower("", api.PowerOff)
	WantErrorText(t, g.requestPower(api.PowerActionOn), "booter b1 has not received")

	// The node's old software must not get a key by ignoring a shutdown.
	MustSucceed(t, g.requestPower(api.PowerActionShutdown))
	MustSucceed(t, s.Power.ReleaseBMC(t.Context(), g.Now, LeaseBMCs(t, s, g.Now, 1)[0], power.PowerObservation{State: api.PowerOn, At: g.Now}, "it is still on"))
	WantErrorText(t, g.registerKey(g.MAC, "old software"), "until its BMC has restarted it")

	s.Seen.RecordBooter("b1", Must[int64](t)(s.ChangeHead(t.Context())), g.Now)
	MustSucceed(t, g.requestPower(api.PowerActionOn))
}

func TestErasureWaitsOnlyForItsOwnBooters(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	g := newMachineErasureFixture(t, s)
	ConfirmBMC(t, s, g.UUID)
	for name, network := range map[string]string{"b1": "admin", "b2": "far"} {
		AddBooter(t, s, name, network)
		MustSucceed(t, s.At(g.Now, BooterCaller).ReportBooter(t.Context(), api.BooterStatus{Booter: name}))
	}
	MustSucceed(t, g.expunge(g.approval()))
	g.wantPower(api.PowerActionOff, api.PowerOff)
	WantErrorText(t, g.requestPower(api.PowerActionOn), "booter b1 has not received")
	s.Seen.RecordBooter("b1", Must[int64](t)(s.ChangeHead(t.Context())), g.Now)
	MustSucceed(t, g.requestPower(api.PowerActionOn))
}

func TestExpungeWithdrawsErasureOfGracefulRemoval(t *testing.T) {
	remove := func(t *testing.T) *machineErasureFixture {
		g := newMachineErasureFixture(t, NewFixture(t, SQLiteURL(t)))
		Must[api.Node](t)(g.Fixture.At(g.Now, Ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{Erase: g.approval()}))
		return g
	}
	t.Run("node", func(t *testing.T) {
		g := remove(t)
		WantErrorText(t, ErrorOf(g.Fixture.At(g.Now, Ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{KeepBootRecords: true})), "is to be erased")
		MustSucceed(t, g.expunge(nil))
		g.wantAll(api.ErasureCanceled, "expunged before its data had moved", false)
	})
	t.Run("node, approved again", func(t *testing.T) {
		g := remove(t)
		MustSucceed(t, g.expunge(g.approval()))
		g.wantAll(api.ErasureWaiting, "", true)
	})
	t.Run("disk", func(t *testing.T) {
		g := newErasureFixture(t, NewFixture(t, SQLiteURL(t)))
		Must[api.AdoptedDisk](t)(g.Adopt(0, "X2"))
		r := g.request("X2")
		r.Removal = lifecycle.RemoveDisk
		e := Must[api.Erasure](t)(g.erase(r))
		MustSucceed(t, ErrorOf(g.Fixture.Hardware.ChangeDisk(t.Context(), g.Now, Ada, e.DiskID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: e.DiskID, Reason: "failing"})))
		g.want(e, api.ErasureCanceled, "expunged before its data had moved")
	})
}

func TestMachineErasureSparesDiskOfAnotherNode(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := newMachineErasureFixture(t, s)
		volume := DiskInSlot("sdz", "LUN7", api.Content{Kind: "xfs"})
		volume.WWN = "0x600a098038303053453f463045727a6d"
		skipped := func() int {
			return len(Must[api.MachineErasurePlan](t)(s.Erasure.PlanMachineErasure(t.Context(), g.node, "")).Skipped)
		}
		g.ReportDisks(0, volume)
		ExecSQL(t, s, "INSERT INTO evidence (kind, value, machine_id) SELECT 'disk', '"+volume.Identity()+"', machine_id FROM machines")
		g.ReportDisks(1, volume)
		if skipped() != 1 {
			t.Error("the plan includes a volume that another node has")
		}
		if g.ReportDisks(1); skipped() != 0 {
			t.Error("the plan leaves out a volume that the other node no longer has")
		}

		MustSucceed(t, g.expunge(g.approval()))
		g.ReportDisks(1, volume)
		g.self.Disks = append(g.self.Disks, volume.Disk)
		MustSucceed(t, g.registerKey(g.MAC, "k"))
		for _, r := range Must[api.MachineErasureReceipt](t)(g.ask("k", g.self)).Erasures {
			if proceed := Must[bool](t)(g.send("k", api.ErasureReport{ID: r.ID, Start: &r.Disk})); proceed == (r.Disk.Serial == "LUN7") {
				t.Errorf("the erasure of %s may start: %v", r.Disk.Serial, proceed)
			}
		}
	})
}

func TestPowerCutDuringMachineErasureNeedsForce(t *testing.T) {
	g := newMachineErasureFixture(t, NewFixture(t, SQLiteURL(t)))
	ConfirmBMC(t, g.Fixture, g.UUID)
	Must[api.Node](t)(g.Fixture.At(g.Now, Ada).RemoveNode(t.Context(), g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	Must[int](t)(g.Fixture.Nodes.AdvanceNodes(t.Context(), g.Now))
	g.wantPower(api.PowerActionCycle, api.PowerOn)
	g.boot("first")
	WantErrorText(t, g.requestPower(api.PowerActionOff), "is being erased, and would keep some of its data")
	forced := api.PowerRequest{Machines: []string{g.UUID}, Action: api.PowerActionOff, Force: true, Reason: "smoke"}
	MustSucceed(t, ErrorOf(g.Fixture.Power.QueueRequest(t.Context(), g.Now, Ada, forced, nil, nil)))
}
