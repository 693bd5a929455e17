package fleet

import (
	"encoding/hex"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A machineErasureFixture erases the first machine of an erasureFixture.
type machineErasureFixture struct {
	*erasureFixture
	testMachine
	node string
	self api.ErasingMachine
}

func newMachineErasureFixture(t *testing.T, s *Fleet) *machineErasureFixture {
	g := &machineErasureFixture{erasureFixture: newErasureFixture(t, s), testMachine: machineNo(1)}
	g.node, g.self = g.nodes[0], api.ErasingMachine{UUID: g.uuid, Serial: g.serial}
	for _, d := range append(poolDisks(g.testMachine), g.old, g.blank) {
		g.self.Disks = append(g.self.Disks, d.Disk)
	}
	return g
}

func (g *machineErasureFixture) approval() *api.EraseMachineRequest {
	g.t.Helper()
	return &api.EraseMachineRequest{Plan: must[api.MachineErasurePlan](g.t)(g.s.Erasure.PlanMachineErasure(g.t.Context(), g.node)).Digest, Confirm: g.serial}
}

func (g *machineErasureFixture) expunge(r *api.EraseMachineRequest) error {
	return errorOf(g.s.Nodes.SaveExpunge(g.t.Context(), g.now, ada, g.node, api.ExpungeRequest{Confirm: g.serial, Reason: "leaving", Erase: r}))
}

func (g *machineErasureFixture) registerKey(mac, key string) error {
	return errorOf(g.s.Erasure.SaveErasureKey(g.t.Context(), g.now, booterCaller, mac, api.ErasureKeyRequest{Booter: "b1", KeyHash: hex.EncodeToString(store.HashSecret(key))}))
}

func (g *machineErasureFixture) ask(key string, self api.ErasingMachine) (api.MachineErasureReceipt, error) {
	return g.s.Erasure.SaveMachineErasureReport(g.t.Context(), g.now, anonymous, api.MachineErasureReport{NodeID: g.node, Key: key, Machine: &self})
}

func (g *machineErasureFixture) send(key string, r api.ErasureReport) (proceed bool, _ error) {
	receipt, err := g.s.Erasure.SaveMachineErasureReport(g.t.Context(), g.now, anonymous, api.MachineErasureReport{NodeID: g.node, Key: key, Erasure: &r})
	return receipt.Proceed, err
}

// boot registers a key and starts every erasure that is offered.
func (g *machineErasureFixture) boot(key string) (started []api.Erasure) {
	g.t.Helper()
	mustSucceed(g.t, g.registerKey(g.mac, key))
	for _, r := range must[api.MachineErasureReceipt](g.t)(g.ask(key, g.self)).Erasures {
		if !must[bool](g.t)(g.send(key, api.ErasureReport{ID: r.ID, Start: &r.Disk})) {
			g.t.Fatalf("erasure of %s may not start: %s", r.Disk.Serial, g.state().Erasures[len(started)].Problem)
		}
		started = append(started, must[api.Erasure](g.t)(g.s.Erasure.Erasure(g.t.Context(), r.ID)))
	}
	return started
}

func (g *machineErasureFixture) finish(key string, all ...api.Erasure) {
	for _, e := range all {
		must[bool](g.t)(g.send(key, api.ErasureReport{ID: e.ID, Result: verifiedResult(e)}))
	}
}

func (g *machineErasureFixture) state() *api.MachineErasure {
	g.t.Helper()
	x, _, err := g.s.Erasure.LoadMachineErasure(g.t.Context(), g.node)
	mustSucceed(g.t, err)
	return x
}

// wantAll checks every disk's erasure, and what the booters are told.
func (g *machineErasureFixture) wantAll(state api.ErasureState, problem string, served bool) {
	g.t.Helper()
	for _, e := range g.state().Erasures {
		if e.State != state || !strings.Contains(e.Problem, problem) {
			g.t.Fatalf("the erasure of %s is %s (%s), want %s (%s)", e.Disk.Serial, e.State, e.Problem, state, problem)
		}
	}
	for _, r := range must[api.BooterFeed](g.t)(g.s.Netboot.BooterFeed(g.t.Context(), 0)).Records {
		if r.Erase != (served && r.ServerUUID == g.uuid) {
			g.t.Fatalf("boot record %s has erase = %v", r.MAC, r.Erase)
		}
	}
}

// wantPower runs the power loops, and carries out the action that they must request.
func (g *machineErasureFixture) wantPower(want api.PowerAction, after api.PowerState) {
	g.t.Helper()
	ctx := g.t.Context()
	g.now = g.now.Add(61 * time.Second)
	mustSucceed(g.t, g.s.Power.EnforceFences(ctx, g.now))
	mustSucceed(g.t, g.s.Erasure.PowerErasingMachines(ctx, g.now))
	l := leaseBMCs(g.t, g.s, g.now, 1)[0]
	if l.Run == nil && want != "" || l.Run != nil && l.Run.Action != want {
		g.t.Fatalf("the BMC's operation is %+v, want %q", l.Run, want)
	}
	mustSucceed(g.t, g.s.Power.ReleaseBMC(ctx, g.now, l, power.PowerObservation{State: after, At: g.now}, ""))
}

func TestMachineErasureApproval(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newMachineErasureFixture(t, s)
		r := g.approval()
		wantErrorText(t, s.Erasure.SaveMachineApproval(ctx, g.now, ada, g.node, *r), "the node is in the fleet")
		wantCode(t, errorOf(s.At(g.now, api.Caller{KeyID: "k", Scope: api.ScopeFull}).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: r})), api.CodeForbidden)
		wantErrorText(t, g.expunge(&api.EraseMachineRequest{Plan: r.Plan, Confirm: "X1"}), "not the serial number")
		execSQL(t, s, "UPDATE registrations SET enrollment_method = 'token'")
		wantErrorText(t, g.expunge(r), "shared")
		execSQL(t, s, "UPDATE registrations SET enrollment_method = 'netboot'")

		g.reportDisks(1, diskInSlot("sdz", "X3"))
		must[api.AdoptedDisk](t)(g.adopt(1, "X3"))
		g.reportDisks(0, g.old, diskInSlot("sdz", "X3"))
		wantErrorText(t, g.expunge(r), "not the disks that were reviewed")
		if p := must[api.MachineErasurePlan](t)(s.Erasure.PlanMachineErasure(ctx, g.node)); len(p.Skipped) != 1 || p.Skipped[0].Disk.Serial != "X3" {
			t.Errorf("another node's disk must be left out: %+v", p.Skipped)
		}
		if n := currentNode(t, s, g.uuid); n.Policy != api.PolicyInService || g.state() != nil {
			t.Fatalf("a refused request changed something: %+v", n)
		}

		execSQL(t, s, "UPDATE boot_records SET state = 'discovered', server_uuid = ''")
		wantErrorText(t, errorOf(s.Erasure.PlanMachineErasure(ctx, g.node)), "its system disk")
	})
}

func TestMachineErasureNeedsTheMachine(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newMachineErasureFixture(t, s)
		r := g.approval()
		mustSucceed(t, g.expunge(r))
		mustSucceed(t, g.expunge(r)) // the first response was lost
		g.wantAll(api.ErasureWaiting, "", true)
		if must[api.StopReceipt](t)(s.Nodes.SaveStopConfirmation(t.Context(), g.now, api.Caller{NodeID: g.node})).PowerOff {
			t.Error("the agent powers off a machine that is to be erased")
		}
		execSQL(t, s, "UPDATE nodes SET fence = 'pending' WHERE fence <> ''")

		wantCode(t, g.registerKey(machineNo(2).mac, "k"), api.CodeNotFound)
		wantCode(t, errorOf(g.ask("", g.self)), api.CodeUnauthenticated)
		mustSucceed(t, g.registerKey(g.mac, "impostor"))
		first := g.state().Erasures[0]
		for _, other := range []api.ErasingMachine{{UUID: machineNo(2).uuid, Serial: g.serial, Disks: g.self.Disks}, {UUID: g.uuid, Disks: g.self.Disks}, {UUID: g.uuid, Serial: g.serial}} {
			wantCode(t, errorOf(g.ask("impostor", other)), api.CodeForbidden)
		}
		wantCode(t, errorOf(g.send("impostor", api.ErasureReport{ID: first.ID, Start: &first.Disk})), api.CodeUnauthenticated)
		if g.wantAll(api.ErasureWaiting, "", true); !currentNode(t, s, g.uuid).Unfenced() || g.state().BootProblem == "" {
			t.Fatal("an impostor must not fence the node, and must be shown")
		}

		started := g.boot("first")
		if len(started) != len(g.self.Disks) || currentNode(t, s, g.uuid).Unfenced() {
			t.Fatalf("%d disks are being erased, and the boot must fence the node", len(started))
		}
		if g.report(0, api.ErasureReport{ID: first.ID, Start: &first.Disk}) {
			t.Error("the node's own credential reports on its machine's erasure")
		}
		g.finish("first", started[0])

		// After a power cut, one disk is gone and another is new.
		gone := started[1]
		g.self.Disks = []api.Disk{diskInSlot("sdq", "NEW").Disk}
		for _, e := range started[2:] {
			g.self.Disks = append(g.self.Disks, e.Disk)
		}
		again := g.boot("second")
		wantCode(t, errorOf(g.send("first", api.ErasureReport{ID: again[0].ID, Result: verifiedResult(again[0])})), api.CodeUnauthenticated)
		g.finish("second", again...)
		if e := must[api.Erasure](t)(s.Erasure.Erasure(t.Context(), again[0].ID)); e.State != api.ErasureErased || e.Result.Resumed != 1 {
			t.Errorf("the result must count the restart: %+v", e)
		}
		if x := g.state(); x.IsOpen() || len(x.Skipped) != 1 || !must[api.MachineErasureReceipt](t)(g.ask("second", g.self)).PowerOff {
			t.Errorf("want an ended erasure that lists the new disk, and a power-off: %+v", x)
		}
		if failed := must[[]api.Erasure](t)(s.Erasure.FailedErasures(t.Context(), g.now)); len(failed) != 1 || failed[0].ID != gone.ID || !strings.Contains(failed[0].Problem, "partly erased") {
			t.Errorf("failed erasures: %+v", failed)
		}

		g.now = g.now.Add(time.Second)
		mustSucceed(t, s.Erasure.SaveMachineApproval(t.Context(), g.now, ada, g.node, *g.approval()))
		if x := g.state(); len(x.Erasures) != 1 || x.Erasures[0].Disk.Serial != gone.Disk.Serial || len(must[[]api.Erasure](t)(s.Erasure.FailedErasures(t.Context(), g.now))) > 0 {
			t.Errorf("a second approval must cover only the failed disk, and clear its failure: %+v", x.Erasures)
		}
	})
}

func TestMachineErasureAndFencingShareThePower(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	g := newMachineErasureFixture(t, s)
	confirmTestBMC(t, s, g.uuid)
	mustSucceed(t, s.Netboot.SaveBooterStatus(t.Context(), g.now, booterCaller, api.BooterStatus{Booter: "b1"}))
	mustSucceed(t, g.expunge(g.approval()))
	wantErrorText(t, g.registerKey(g.mac, "old software"), "until its BMC has restarted it")
	g.wantPower(api.PowerActionOff, api.PowerOff)
	g.wantPower("", api.PowerOff) // the booter would still serve the node's image
	if currentNode(t, s, g.uuid).Unfenced() {
		t.Fatal("the fence waits for the erasure")
	}
	s.Netboot.RecordBooterPosition(g.now, "b1", must[int64](t)(s.ChangeHead(t.Context())))
	g.wantPower(api.PowerActionOn, api.PowerOn)
	g.boot("first")
	g.wantPower("", api.PowerOn)
	g.wantPower("", api.PowerOff) // a power cut
	g.wantPower(api.PowerActionOn, api.PowerOn)
	g.finish("second", g.boot("second")...)
	g.wantAll(api.ErasureErased, "", false)
	g.wantPower(api.PowerActionOff, api.PowerOff)
	g.wantPower("", api.PowerOff)
	if strings.Contains(dumpDB(t, rawDB(t, s)), power.ActionExpungedSeenOn) {
		t.Error("the erasure was recorded as a return of the machine")
	}
}

func TestMachineErasureFollowsGracefulRemoval(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	g := newMachineErasureFixture(t, s)
	confirmTestBMC(t, s, g.uuid)
	must[api.Node](t)(s.At(g.now, ada).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	g.wantAll(api.ErasureWaiting, "", false)
	wantCode(t, g.registerKey(g.mac, "early"), api.CodeNotFound)
	g.wantPower("", api.PowerOn)
	must[api.Node](t)(s.At(g.now, ada).TransitionNode(ctx, g.node, lifecycle.Resume))
	g.wantAll(api.ErasureCanceled, "removal was canceled", false)

	must[api.Node](t)(s.At(g.now, ada).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	must[int](t)(s.Nodes.AdvanceNodes(ctx, g.now))
	g.wantAll(api.ErasureWaiting, "", true)
	g.wantPower(api.PowerActionCycle, api.PowerOn)
	g.wantPower("", api.PowerOn)
	g.finish("key", g.boot("key")...)
	if g.wantAll(api.ErasureErased, "", false); storedBMC(t, s, g.uuid) != nil {
		t.Error("a removed machine keeps its BMC after its erasure")
	}
}

func TestMachineErasureLetsMemberLeaveQuorum(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	g := newMachineErasureFixture(t, s)
	n := must[api.Node](t)(s.At(g.now, ada).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	mustSucceed(t, s.Snapshot(ctx, "testing", func(r *db.ReadTx) error {
		if !must[bool](t)(s.IsReadyToLeave(r, &n)) {
			t.Error("the quorum waits for the erasure, which waits for the removal")
		}
		return nil
	}))
}

func TestMachineErasureIsWithdrawn(t *testing.T) {
	for problem, withdraw := range map[string]func(*machineErasureFixture) error{
		"marked as shared": func(g *machineErasureFixture) error {
			return errorOf(g.s.At(g.now, ada).SetOwnership(g.t.Context(), g.uuid, api.OwnershipRequest{Ownership: api.SharedMachine}))
		},
		"readmitted": func(g *machineErasureFixture) error {
			return errorOf(g.s.At(g.now, ada).TransitionRegistration(g.t.Context(), g.uuid, lifecycle.Readmit))
		},
		"deleted": func(g *machineErasureFixture) error {
			return g.s.At(g.now, ada).DeleteRegistration(g.t.Context(), g.uuid)
		},
		"canceled by": func(g *machineErasureFixture) error {
			id := g.state().ErasureIDs[0]
			wantErrorText(g.t, errorOf(g.s.At(g.now, ada).CancelErasure(g.t.Context(), id, api.CancelErasureRequest{})), "it has started")
			return errorOf(g.s.At(g.now, ada).CancelErasure(g.t.Context(), id, api.CancelErasureRequest{Force: true}))
		},
		"back in time": func(g *machineErasureFixture) error {
			return errorOf(g.s.Recovery.EnterRecovery(g.t.Context(), g.now, api.SystemCaller, recovery.Evidence{Cause: "the database was restored"}))
		},
	} {
		t.Run(problem, func(t *testing.T) {
			g := newMachineErasureFixture(t, openFleet(t, sqliteURL(t)))
			mustSucceed(t, g.expunge(g.approval()))
			must[int](t)(g.s.Nodes.AdvanceNodes(t.Context(), g.now))
			started := g.boot("key")
			mustSucceed(t, withdraw(g))
			g.wantAll(api.ErasureFailed, problem, false)
			if must[bool](t)(g.send("key", api.ErasureReport{ID: started[0].ID})) {
				t.Error("the overwrite may continue")
			}
			receipt := must[api.MachineErasureReceipt](t)(g.ask("key", g.self))
			if wantOff := problem == "canceled by" || problem == "back in time"; len(receipt.Erasures) > 0 || receipt.PowerOff != wantOff {
				t.Errorf("the machine is told %+v", receipt)
			}
		})
	}
}

func TestMachineErasureLeavesRemoteVolumes(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newMachineErasureFixture(t, s)
		volume := diskInSlot("sdz", "LUN1")
		volume.Remote = true
		g.reportDisks(0, g.old, g.blank, volume)
		mustSucceed(t, g.expunge(g.approval()))
		if skipped := g.state().Skipped; len(skipped) != 1 || skipped[0].Disk.Serial != "LUN1" || !strings.Contains(skipped[0].Reason, "storage network") {
			t.Fatalf("skipped %+v, want the volume", skipped)
		}

		// Only the enrollment image knows that the last disk is remote too.
		g.self.Disks[len(g.self.Disks)-1].Remote = true
		started := g.boot("key")
		for _, e := range started {
			if e.Disk.Matches(g.blank.Disk) {
				t.Error("the erasure of a remote volume has started")
			}
		}
		if want := len(g.self.Disks) - 1; len(started) != want {
			t.Errorf("%d erasures have started, want %d", len(started), want)
		}
	})
}
