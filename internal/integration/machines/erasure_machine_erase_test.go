package machines_test

import (
	"encoding/hex"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A machineErasureFixture erases the first machine of an erasureFixture.
type machineErasureFixture struct {
	*erasureFixture
	Machine
	node string
	self api.ErasingMachine
}

func newMachineErasureFixture(t *testing.T, s *Fixture) *machineErasureFixture {
	g := &machineErasureFixture{erasureFixture: newErasureFixture(t, s), Machine: MachineNo(1)}
	g.node, g.self = g.Nodes[0], api.ErasingMachine{UUID: g.UUID, Serial: g.Serial}
	for _, d := range append(PoolDisks(g.Machine), g.old, g.blank) {
		g.self.Disks = append(g.self.Disks, d.Disk)
	}
	return g
}

func (g *machineErasureFixture) approval() *api.EraseMachineRequest {
	g.T.Helper()
	return &api.EraseMachineRequest{Plan: Must[api.MachineErasurePlan](g.T)(g.Fixture.Erasure.PlanMachineErasure(g.T.Context(), g.node, "")).Digest, Confirm: g.Serial}
}

func (g *machineErasureFixture) expunge(r *api.EraseMachineRequest) error {
	return ErrorOf(g.Fixture.Nodes.SaveExpunge(g.T.Context(), g.Now, Ada, g.node, api.ExpungeRequest{Confirm: g.Serial, Reason: "leaving", Erase: r}))
}

func (g *machineErasureFixture) registerKey(mac, key string) error {
	return ErrorOf(g.Fixture.Erasure.SaveErasureKey(g.T.Context(), g.Now, BooterCaller, mac, api.ErasureKeyRequest{Booter: "b1", KeyHash: hex.EncodeToString(store.HashSecret(key))}))
}

func (g *machineErasureFixture) ask(key string, self api.ErasingMachine) (api.MachineErasureReceipt, error) {
	return g.Fixture.Erasure.SaveMachineErasureReport(g.T.Context(), g.Now, Anonymous, api.MachineErasureReport{NodeID: g.node, Key: key, Machine: &self})
}

func (g *machineErasureFixture) send(key string, r api.ErasureReport) (proceed bool, _ error) {
	receipt, err := g.Fixture.Erasure.SaveMachineErasureReport(g.T.Context(), g.Now, Anonymous, api.MachineErasureReport{NodeID: g.node, Key: key, Erasure: &r})
	return receipt.Proceed, err
}

// boot registers a key and starts every erasure that is offered.
func (g *machineErasureFixture) boot(key string) (started []api.Erasure) {
	g.T.Helper()
	MustSucceed(g.T, g.registerKey(g.MAC, key))
	for _, r := range Must[api.MachineErasureReceipt](g.T)(g.ask(key, g.self)).Erasures {
		if !Must[bool](g.T)(g.send(key, api.ErasureReport{ID: r.ID, Start: &r.Disk})) {
			g.T.Fatalf("erasure of %s may not start: %s", r.Disk.Serial, g.state().Erasures[len(started)].Problem)
		}
		started = append(started, Must[api.Erasure](g.T)(g.Fixture.Erasure.Erasure(g.T.Context(), r.ID)))
	}
	return started
}

func (g *machineErasureFixture) finish(key string, all ...api.Erasure) {
	for _, e := range all {
		Must[bool](g.T)(g.send(key, api.ErasureReport{ID: e.ID, Result: verifiedResult(e)}))
	}
}

func (g *machineErasureFixture) state() *api.MachineErasure {
	g.T.Helper()
	x, _, err := g.Fixture.Erasure.LoadMachineErasure(g.T.Context(), g.node)
	MustSucceed(g.T, err)
	return x
}

// wantAll checks every disk's erasure, and what the booters are told.
func (g *machineErasureFixture) wantAll(state api.ErasureState, problem string, served bool) {
	g.T.Helper()
	for _, e := range g.state().Erasures {
		if e.State != state || !strings.Contains(e.Problem, problem) {
			g.T.Fatalf("the erasure of %s is %s (%s), want %s (%s)", e.Disk.Serial, e.State, e.Problem, state, problem)
		}
	}
	for _, r := range Must[api.BooterFeed](g.T)(g.Fixture.Netboot.BooterFeed(g.T.Context(), BooterCaller, 0)).Records {
		if r.Erase != (served && r.ServerUUID == g.UUID) {
			g.T.Fatalf("boot record %s has erase = %v", r.MAC, r.Erase)
		}
	}
}

// wantPower runs the power loops, and carries out the action that they must request.
func (g *machineErasureFixture) wantPower(want api.PowerAction, after api.PowerState) {
	g.T.Helper()
	ctx := g.T.Context()
	g.Now = g.Now.Add(61 * time.Second)
	MustSucceed(g.T, g.Fixture.Power.EnforceFences(ctx, g.Now))
	MustSucceed(g.T, g.Fixture.Erasure.PowerErasingMachines(ctx, g.Now))
	l := LeaseBMCs(g.T, g.Fixture, g.Now, 1)[0]
	if l.Run == nil && want != "" || l.Run != nil && l.Run.Action != want {
		g.T.Fatalf("the BMC's operation is %+v, want %q", l.Run, want)
	}
	MustSucceed(g.T, g.Fixture.Power.ReleaseBMC(ctx, g.Now, l, power.PowerObservation{State: after, At: g.Now}, ""))
}

func TestMachineErasureApproval(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), newMachineErasureFixture(t, s)
		r := g.approval()
		WantErrorText(t, ErrorOf(s.At(g.Now, Ada).EraseMachine(ctx, g.node, *r)), "the node is in the fleet")
		WantCode(t, ErrorOf(s.At(g.Now, api.Caller{KeyID: "k", Scope: api.ScopeFull}).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: r})), api.CodeForbidden)
		WantErrorText(t, g.expunge(&api.EraseMachineRequest{Plan: r.Plan, Confirm: "X1"}), "not the serial number")
		ExecSQL(t, s, "UPDATE registrations SET enrollment_method = 'token'")
		WantErrorText(t, g.expunge(r), "shared")
		ExecSQL(t, s, "UPDATE registrations SET enrollment_method = 'netboot'")

		g.ReportDisks(1, DiskInSlot("sdz", "X3"))
		Must[api.AdoptedDisk](t)(g.Adopt(1, "X3"))
		g.ReportDisks(0, g.old, DiskInSlot("sdz", "X3"))
		WantErrorText(t, g.expunge(r), "not the disks that were reviewed")
		if p := Must[api.MachineErasurePlan](t)(s.Erasure.PlanMachineErasure(ctx, g.node, "")); len(p.Skipped) != 1 || p.Skipped[0].Disk.Serial != "X3" {
			t.Errorf("another node's disk must be left out: %+v", p.Skipped)
		}
		if n := CurrentNode(t, s, g.UUID); n.Policy != api.PolicyInService || g.state() != nil {
			t.Fatalf("a refused request changed something: %+v", n)
		}

		ExecSQL(t, s, "UPDATE boot_records SET state = 'discovered', server_uuid = ''")
		WantErrorText(t, ErrorOf(s.Erasure.PlanMachineErasure(ctx, g.node, "")), "its system disk")
	})
}

func TestMachineErasureNeedsTheMachine(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := newMachineErasureFixture(t, s)
		r := g.approval()
		MustSucceed(t, g.expunge(r))
		MustSucceed(t, g.expunge(r)) // the first response was lost
		g.wantAll(api.ErasureWaiting, "", true)
		if Must[api.StopReceipt](t)(s.Nodes.SaveStopConfirmation(t.Context(), g.Now, api.Caller{NodeID: g.node})).PowerOff {
			t.Error("the agent powers off a machine that is to be erased")
		}
		ExecSQL(t, s, "UPDATE nodes SET fence = 'pending' WHERE fence <> ''")

		WantCode(t, g.registerKey(MachineNo(2).MAC, "k"), api.CodeNotFound)
		WantCode(t, ErrorOf(g.ask("", g.self)), api.CodeUnauthenticated)
		MustSucceed(t, g.registerKey(g.MAC, "impostor"))
		first := g.state().Erasures[0]
		for _, other := range []api.ErasingMachine{{UUID: MachineNo(2).UUID, Serial: g.Serial, Disks: g.self.Disks}, {UUID: g.UUID, Disks: g.self.Disks}, {UUID: g.UUID, Serial: g.Serial}} {
			WantCode(t, ErrorOf(g.ask("impostor", other)), api.CodeForbidden)
		}
		WantCode(t, ErrorOf(g.send("impostor", api.ErasureReport{ID: first.ID, Start: &first.Disk})), api.CodeUnauthenticated)
		if g.wantAll(api.ErasureWaiting, "", true); !CurrentNode(t, s, g.UUID).Unfenced() || g.state().BootProblem == "" {
			t.Fatal("an impostor must not fence the node, and must be shown")
		}

		started := g.boot("first")
		if len(started) != len(g.self.Disks) || CurrentNode(t, s, g.UUID).Unfenced() {
			t.Fatalf("%d disks are being erased, and the boot must fence the node", len(started))
		}
		if g.report(0, api.ErasureReport{ID: first.ID, Start: &first.Disk}) {
			t.Error("the node's own credential reports on its machine's erasure")
		}
		g.finish("first", started[0])

		// After a power cut, one disk is gone and another is new.
		gone := started[1]
		g.self.Disks = []api.Disk{DiskInSlot("sdq", "NEW").Disk}
		for _, e := range started[2:] {
			g.self.Disks = append(g.self.Disks, e.Disk)
		}
		again := g.boot("second")
		WantCode(t, ErrorOf(g.send("first", api.ErasureReport{ID: again[0].ID, Result: verifiedResult(again[0])})), api.CodeUnauthenticated)
		g.finish("second", again...)
		if e := Must[api.Erasure](t)(s.Erasure.Erasure(t.Context(), again[0].ID)); e.State != api.ErasureErased || e.Result.Resumed != 1 {
			t.Errorf("the result must count the restart: %+v", e)
		}
		if x := g.state(); x.IsOpen() || len(x.Skipped) != 1 || !Must[api.MachineErasureReceipt](t)(g.ask("second", g.self)).PowerOff {
			t.Errorf("want an ended erasure that lists the new disk, and a power-off: %+v", x)
		}
		if failed := Must[[]api.Erasure](t)(s.Erasure.FailedErasures(t.Context(), g.Now)); len(failed) != 1 || failed[0].ID != gone.ID || !strings.Contains(failed[0].Problem, "partly erased") {
			t.Errorf("failed erasures: %+v", failed)
		}

		g.Now = g.Now.Add(time.Second)
		MustSucceed(t, ErrorOf(s.At(g.Now, Ada).EraseMachine(t.Context(), g.node, *g.approval())))
		if x := g.state(); len(x.Erasures) != 1 || x.Erasures[0].Disk.Serial != gone.Disk.Serial || len(Must[[]api.Erasure](t)(s.Erasure.FailedErasures(t.Context(), g.Now))) > 0 {
			t.Errorf("a second approval must cover only the failed disk, and clear its failure: %+v", x.Erasures)
		}
	})
}

func TestMachineErasureAndFencingShareThePower(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	g := newMachineErasureFixture(t, s)
	ConfirmBMC(t, s, g.UUID)
	AddBooter(t, s, "b1", "admin")
	MustSucceed(t, s.At(g.Now, BooterCaller).ReportBooter(t.Context(), api.BooterStatus{Booter: "b1"}))
	MustSucceed(t, g.expunge(g.approval()))
	WantErrorText(t, g.registerKey(g.MAC, "old software"), "until its BMC has restarted it")
	g.wantPower(api.PowerActionOff, api.PowerOff)
	g.wantPower("", api.PowerOff) // the booter would still serve the node's image
	if CurrentNode(t, s, g.UUID).Unfenced() {
		t.Fatal("the fence waits for the erasure")
	}
	s.Seen.RecordBooter("b1", Must[int64](t)(s.ChangeHead(t.Context())), g.Now)
	g.wantPower(api.PowerActionOn, api.PowerOn)
	g.boot("first")
	g.wantPower("", api.PowerOn)
	g.wantPower("", api.PowerOff) // a power cut
	g.wantPower(api.PowerActionOn, api.PowerOn)
	g.finish("second", g.boot("second")...)
	g.wantAll(api.ErasureErased, "", false)
	g.wantPower(api.PowerActionOff, api.PowerOff)
	g.wantPower("", api.PowerOff)
	if strings.Contains(DumpDB(t, RawDB(t, s)), power.ActionExpungedSeenOn) {
		t.Error("the erasure was recorded as a return of the machine")
	}
}

func TestMachineErasureFollowsGracefulRemoval(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	g := newMachineErasureFixture(t, s)
	ConfirmBMC(t, s, g.UUID)
	Must[api.Node](t)(s.At(g.Now, Ada).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	g.wantAll(api.ErasureWaiting, "", false)
	WantCode(t, g.registerKey(g.MAC, "early"), api.CodeNotFound)
	g.wantPower("", api.PowerOn)
	Must[api.Node](t)(s.At(g.Now, Ada).TransitionNode(ctx, g.node, lifecycle.Resume))
	g.wantAll(api.ErasureCanceled, "removal was canceled", false)

	Must[api.Node](t)(s.At(g.Now, Ada).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	Must[int](t)(s.Nodes.AdvanceNodes(ctx, g.Now))
	g.wantAll(api.ErasureWaiting, "", true)
	g.wantPower(api.PowerActionCycle, api.PowerOn)
	g.wantPower("", api.PowerOn)
	g.finish("key", g.boot("key")...)
	if g.wantAll(api.ErasureErased, "", false); StoredBMC(t, s, g.UUID) != nil {
		t.Error("a removed machine keeps its BMC after its erasure")
	}
}

func TestMachineErasureLetsMemberLeaveQuorum(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	g := newMachineErasureFixture(t, s)
	n := Must[api.Node](t)(s.At(g.Now, Ada).RemoveNode(ctx, g.node, api.RemoveNodeRequest{Erase: g.approval()}))
	MustSucceed(t, s.Snapshot(ctx, "testing", func(r *db.ReadTx) error {
		if !Must[bool](t)(s.Quorums.IsReadyToLeave(r, &n)) {
			t.Error("the quorum waits for the erasure, which waits for the removal")
		}
		return nil
	}))
}

func TestMachineErasureIsWithdrawn(t *testing.T) {
	for problem, withdraw := range map[string]func(*machineErasureFixture) error{
		"marked as shared": func(g *machineErasureFixture) error {
			return ErrorOf(g.Fixture.At(g.Now, Ada).ChangeMachines(g.T.Context(), api.MachineChange{IDs: []string{g.UUID}, Ownership: api.SharedMachine}))
		},
		"readmitted": func(g *machineErasureFixture) error {
			return ErrorOf(g.Fixture.At(g.Now, Ada).TransitionRegistration(g.T.Context(), g.UUID, lifecycle.Readmit))
		},
		"deleted": func(g *machineErasureFixture) error {
			return g.Fixture.At(g.Now, Ada).DeleteRegistration(g.T.Context(), g.UUID, g.UUID)
		},
		"canceled by": func(g *machineErasureFixture) error {
			id := g.state().ErasureIDs[0]
			WantErrorText(g.T, ErrorOf(g.Fixture.At(g.Now, Ada).CancelErasure(g.T.Context(), id, api.CancelErasureRequest{})), "it has started")
			return ErrorOf(g.Fixture.At(g.Now, Ada).CancelErasure(g.T.Context(), id, api.CancelErasureRequest{Force: true}))
		},
		"back in time": func(g *machineErasureFixture) error {
			return ErrorOf(g.Fixture.Recovery.EnterRecovery(g.T.Context(), g.Now, api.SystemCaller, recovery.Evidence{Cause: "the database was restored"}))
		},
	} {
		t.Run(problem, func(t *testing.T) {
			g := newMachineErasureFixture(t, NewFixture(t, SQLiteURL(t)))
			MustSucceed(t, g.expunge(g.approval()))
			Must[int](t)(g.Fixture.Nodes.AdvanceNodes(t.Context(), g.Now))
			started := g.boot("key")
			MustSucceed(t, withdraw(g))
			g.wantAll(api.ErasureFailed, problem, false)
			if Must[bool](t)(g.send("key", api.ErasureReport{ID: started[0].ID})) {
				t.Error("the overwrite may continue")
			}
			receipt := Must[api.MachineErasureReceipt](t)(g.ask("key", g.self))
			if wantOff := problem == "canceled by" || problem == "back in time"; len(receipt.Erasures) > 0 || receipt.PowerOff != wantOff {
				t.Errorf("the machine is told %+v", receipt)
			}
		})
	}
}

func TestMachineErasureFailsForUnusableDrive(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := newMachineErasureFixture(t, s)
		drive := DiskInSlot("sdz", "B520")
		drive.Size, drive.Unusable = 0, "it reports no capacity"
		g.ReportDisks(0, g.old, g.blank, drive)
		if _, err := g.Adopt(0, "B520"); err == nil || !strings.Contains(err.Error(), drive.Unusable) {
			t.Errorf("adopting it: %v", err)
		}
		MustSucceed(t, g.expunge(g.approval()))
		g.self.Disks = append(g.self.Disks, drive.Disk)
		g.finish("key", g.boot("key")...)
		x := g.state()
		if x.IsOpen() || len(x.Skipped) != 1 || x.FailedSkip() == nil || x.Skipped[0].Reason != drive.Unusable {
			t.Errorf("open %v, skipped %+v", x.IsOpen(), x.Skipped)
		}
	})
}

func TestMachineErasureFailsForLateDisk(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := newMachineErasureFixture(t, s)
		MustSucceed(t, g.expunge(g.approval()))
		g.finish("key", g.boot("key")...)
		g.self.Disks = append(g.self.Disks, DiskInSlot("sdz", "LATE").Disk)
		for range 2 { // the first response is lost
			if !Must[api.MachineErasureReceipt](t)(g.ask("key", g.self)).PowerOff {
				t.Error("the machine is not told to power off")
			}
		}
		x := g.state()
		if len(x.Skipped) != 1 || x.FailedSkip() == nil || x.Skipped[0].Disk.Serial != "LATE" {
			t.Errorf("skipped %+v, want the late disk as a failure", x.Skipped)
		}
	})
}

func TestMachineErasureLeavesRemoteVolumes(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := newMachineErasureFixture(t, s)
		volume := DiskInSlot("sdz", "LUN1")
		volume.Remote = true
		g.ReportDisks(0, g.old, g.blank, volume)
		MustSucceed(t, g.expunge(g.approval()))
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

func TestMachineErasureIncludesOnlyNamedUSBDisks(t *testing.T) {
	for name, c := range map[string]struct {
		named                   string
		isAdopted               bool
		wantErased, wantFailure bool
	}{
		"not named":                 {},
		"named":                     {named: "USB1", wantErased: true},
		"used by the node, unnamed": {isAdopted: true, wantFailure: true},
	} {
		t.Run(name, func(t *testing.T) {
			ForEachEngine(t, func(t *testing.T, s *Fixture) {
				g := newMachineErasureFixture(t, s)
				drive := DiskInSlot("sdz", "USB1")
				drive.USB = true
				g.ReportDisks(0, g.old, g.blank, drive)
				g.self.Disks = append(g.self.Disks, drive.Disk)
				if c.isAdopted {
					Must[api.AdoptedDisk](t)(g.Adopt(0, "USB1"))
				}
				WantErrorText(t, ErrorOf(s.Erasure.PlanMachineErasure(t.Context(), g.node, "USB2")), "has no disk")
				withoutDrive := g.approval()
				withoutDrive.USBDisks = "USB1"
				WantErrorText(t, g.expunge(withoutDrive), "not the disks that were reviewed")

				plan := Must[api.MachineErasurePlan](t)(s.Erasure.PlanMachineErasure(t.Context(), g.node, c.named))
				MustSucceed(t, g.expunge(&api.EraseMachineRequest{Plan: plan.Digest, Confirm: g.Serial, USBDisks: c.named}))
				started := g.boot("key")
				g.finish("key", started...)
				if got := slices.ContainsFunc(started, func(e api.Erasure) bool { return e.Disk.USB }); got != c.wantErased {
					t.Errorf("the USB disk is erased: got %t, want %t", got, c.wantErased)
				}
				if got := g.state().FailedSkip(); (got != nil) != c.wantFailure {
					t.Errorf("the erasure fails for %+v, want a failure: %t", got, c.wantFailure)
				}
			})
		})
	}
}
