package fleet

import (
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

const testBMCPassword = "planted-bmc-password"

func confirmTestBMC(t testing.TB, s *Fleet, machine string) {
	t.Helper()
	must[api.MachinePower](t)(s.Power.SaveVerifiedBMC(t.Context(), startTime, ada, machine, power.VerifiedBMC{
		ConfirmBMCRequest: api.ConfirmBMCRequest{Protocol: api.BMCIPMI, Address: "192.0.2.9", Username: "root", Password: testBMCPassword},
		Identity:          must[power.BMCIdentity](t)(s.Power.BMCIdentity(t.Context(), machine)),
		PowerObservation:  power.PowerObservation{State: api.PowerOn, At: startTime}}))
}

// poweredNode sets up machine n with a BMC, and returns its UUID and node ID.
func poweredNode(t testing.TB, s *Fleet, n int) (uuid, node string) {
	t.Helper()
	setUpNode(t, s, machineNo(n), startTime)
	confirmTestBMC(t, s, machineNo(n).uuid)
	return machineNo(n).uuid, currentNode(t, s, machineNo(n).uuid).ID
}

func storedBMC(t testing.TB, s *Fleet, uuid string) (b *store.BMC) {
	t.Helper()
	if err := s.Read(t.Context(), "looking", func(r *db.ReadTx) (err error) {
		b, err = store.FindBMC(r, uuid)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return b
}

func requestPower(t testing.TB, s *Fleet, r api.PowerRequest) error {
	return errorOf(s.Power.QueueRequest(t.Context(), startTime, ada, r, nil, func([]string) []api.Impact { return nil }))
}

func leaseBMCs(t testing.TB, s *Fleet, now time.Time, want int) []power.BMCLease {
	t.Helper()
	leases := must[[]power.BMCLease](t)(s.Power.LeaseBMCs(t.Context(), now, func(*api.Node) {}))
	if len(leases) != want {
		t.Fatalf("%v after the start: %d leases, want %d", now.Sub(startTime), len(leases), want)
	}
	return leases
}

func mustSucceed(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestPowerControlEndsWithMembership(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		removed, node := poweredNode(t, s, 1)
		must[api.Node](t)(s.At(startTime, ada).RemoveNode(ctx, node, api.RemoveNodeRequest{}))
		must[int](t)(s.Nodes.AdvanceNodes(ctx, startTime))
		deleted, _ := poweredNode(t, s, 2)
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, deleted, lifecycle.Disable))
		mustSucceed(t, s.At(startTime, ada).DeleteRegistration(ctx, deleted))
		shared, _ := poweredNode(t, s, 3)
		must[api.MachinePower](t)(s.At(startTime, ada).SetOwnership(ctx, shared, api.OwnershipRequest{Ownership: api.SharedMachine}))
		expunged, node := poweredNode(t, s, 4)
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: expunged, Reason: "burnt"}))
		must[int](t)(s.Nodes.AdvanceNodes(ctx, startTime))

		for uuid, want := range map[string]bool{removed: false, deleted: false, shared: false, expunged: true} {
			if got := storedBMC(t, s, uuid).Controllable(); got != want {
				t.Errorf("machine %s: controllable is %v, want %v", uuid, got, want)
			}
		}
		wantCode(t, errorOf(s.Power.BMCIdentity(ctx, shared)), api.CodeConflict)
		wantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{expunged}, Action: api.PowerActionOn}), api.CodeConflict)
		dump := dumpDB(t, rawDB(t, s))
		if strings.Contains(dump, testBMCPassword) || strings.Count(dump, store.ActionRemoveBMC) != 3 {
			t.Errorf("want three audited removals and no password in:\n%s", dump)
		}
	})
}

func TestExpectedMachineKeepsItsBMC(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	netbooted, claimed := machineNo(1), machineNo(2)
	mustImport(t, s, api.ExpectedRow{Serial: netbooted.serial, Hostname: "a"}, api.ExpectedRow{Serial: claimed.serial, Hostname: "b"},
		api.ExpectedRow{Serial: "GONE123", Hostname: "c"}, api.ExpectedRow{MACs: []string{"52:54:00:aa:bb:cc"}, Hostname: "d"})
	for _, name := range []string{"a", "b", "c"} {
		confirmTestBMC(t, s, expectedByHostname(t, s, name).ID)
	}
	wantCode(t, errorOf(s.Power.BMCIdentity(ctx, expectedByHostname(t, s, "d").ID)), api.CodeConflict)
	mustSucceed(t, s.At(startTime, ada).RemoveExpected(ctx, expectedByHostname(t, s, "c").ID))
	announceAndSurvey(t, s, netbooted, startTime)
	must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, claimed.registerRequest()))

	if all := must[api.Page[api.MachinePower]](t)(s.At(startTime, api.SystemCaller).PowerStates(ctx, api.PowerFilter{})).Items; len(all) != 2 {
		t.Errorf("BMCs: %+v", all)
	}
	mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{netbooted.uuid}, Action: api.PowerActionOff}))
	wantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{claimed.uuid}, Action: api.PowerActionOff}), api.CodeConflict)
	leaseBMCs(t, s, startTime.Add(time.Minute), 1) // the shared machine is not even polled
	must[api.MachinePower](t)(s.At(startTime, ada).SetOwnership(ctx, claimed.uuid, api.OwnershipRequest{Ownership: api.FleetOwned}))
	mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{claimed.uuid}, Action: api.PowerActionOff}))
}

func TestPowerPollsAreExclusiveAndBackOff(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		uuid, _ := poweredNode(t, s, 1)
		if got := storedBMC(t, s, uuid).StateAt(startTime.Add(api.MaxPowerAge + time.Second)); got != api.PowerUnknown {
			t.Errorf("old evidence shows as %s", got)
		}
		entries := len(must[[]api.AuditEntry](t)(s.AuditAfter(ctx, 0, "", 1000)))
		now := startTime
		for _, minutes := range []time.Duration{1, 1, 2, 4, 8, 16, 16} {
			now = now.Add(minutes * time.Minute)
			leaseBMCs(t, s, now.Add(-time.Second), 0)
			l := leaseBMCs(t, s, now, 1)[0]
			leaseBMCs(t, s, now.Add(power.BMCLeaseTerm-time.Second), 0)
			mustSucceed(t, s.Power.ReleaseBMC(ctx, now, l, power.PowerObservation{State: api.PowerUnknown, At: now}, "no answer"))
		}
		if got := len(must[[]api.AuditEntry](t)(s.AuditAfter(ctx, 0, "", 1000))); got != entries {
			t.Errorf("polls wrote %d audit entries", got-entries)
		}

		// The result of a replica that lost its lease is discarded.
		lost := leaseBMCs(t, s, now.Add(time.Hour), 1)[0]
		now = now.Add(2 * time.Hour)
		leaseBMCs(t, s, now, 1)
		mustSucceed(t, s.Power.ReleaseBMC(ctx, now, lost, power.PowerObservation{State: api.PowerOff, At: now}, ""))
		if storedBMC(t, s, uuid).OffSince(startTime, now) {
			t.Error("an expired lease produced evidence")
		}
	})
}

func TestPowerOffInterruptsCycle(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	uuid, _ := poweredNode(t, s, 1)
	mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionCycle, Force: true}))
	cycle, off := leaseBMCs(t, s, startTime, 1)[0], power.PowerObservation{State: api.PowerOff, At: startTime}
	if !must[bool](t)(s.Power.SaveCycleOff(ctx, startTime, cycle, off)) || storedBMC(t, s, uuid).OffSince(startTime, startTime) {
		t.Fatal("a cycle must go on, and its pause must not count as off")
	}
	mustSucceed(t, s.Power.AbandonBMC(ctx, startTime, cycle))
	if cycle = leaseBMCs(t, s, startTime, 1)[0]; cycle.Run.OffAt.IsZero() {
		t.Error("a resumed cycle would power the machine off again")
	}
	mustSucceed(t, s.Write(ctx, "fencing", startTime, api.SystemCaller, func(tx *store.Tx) error { return tx.RequestPowerOff(uuid, "expunged") }))
	if must[bool](t)(s.Power.SaveCycleOff(ctx, startTime, cycle, off)) {
		t.Error("the cycle would power the machine on after a request to power it off")
	}
	if storedBMC(t, s, uuid).OffSince(startTime, startTime) {
		t.Error("the machine counts as off while the cycle's replica may still switch it on")
	}
	mustSucceed(t, s.Power.ReleaseBMC(ctx, startTime, cycle, power.PowerObservation{State: api.PowerOn, At: startTime}, ""))
	mustSucceed(t, s.Power.ReleaseBMC(ctx, startTime, leaseBMCs(t, s, startTime, 1)[0], off, ""))
	b := storedBMC(t, s, uuid)
	if !b.OffSince(startTime, startTime) || b.OffSince(startTime.Add(time.Second), startTime.Add(time.Second)) || b.OffSince(startTime, startTime.Add(time.Hour)) {
		t.Errorf("evidence: %+v", b)
	}
}

func TestLateCycleIsNotLeftOff(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	uuid, _ := poweredNode(t, s, 1)
	mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionCycle, Force: true}))
	deadline := startTime.Add(10 * time.Minute)
	cycle, off := leaseBMCs(t, s, deadline, 1)[0], power.PowerObservation{State: api.PowerOff, At: deadline.Add(time.Second)}
	if !must[bool](t)(s.Power.SaveCycleOff(ctx, off.At, cycle, off)) {
		t.Fatal("a cycle that started in time leaves its machine off")
	}
	leaseBMCs(t, s, startTime.Add(time.Hour), 1) // after an outage
	if o := storedBMC(t, s, uuid).Operation; !strings.Contains(o.Error, "left off") {
		t.Errorf("the failure hides that the machine is off: %+v", o)
	}
}

func TestPowerOnCallsOffWaitingCycle(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	setUpSite(t, s)
	first, _ := poweredNode(t, s, 1)
	second, _ := poweredNode(t, s, 2)
	mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{first, second}, Action: api.PowerActionCycle, Force: true}))
	leaseBMCs(t, s, startTime, 1)
	wantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{second}, Action: api.PowerActionIdentifyOn}), api.CodeConflict)
	mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{first, second}, Action: api.PowerActionOn}))
	if l := leaseBMCs(t, s, startTime.Add(api.DefaultPowerStagger), 1)[0]; l.Run.Action != api.PowerActionOn {
		t.Errorf("the second machine gets %+v", l.Run)
	}
}

func TestRunningPowerActionIsCheckedAgain(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, n := t.Context(), 0
		setUpSite(t, s)
		for want, change := range map[string]func(uuid, node string) error{
			"canceled": func(uuid, _ string) error {
				return errorOf(s.At(startTime, ada).SetOwnership(ctx, uuid, api.OwnershipRequest{Ownership: api.SharedMachine}))
			},
			"not drained": func(_, node string) error {
				return errorOf(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.Resume))
			},
		} {
			n++
			uuid, node := poweredNode(t, s, n)
			must[api.Node](t)(s.At(startTime, ada).DrainNode(ctx, node, api.Override{}))
			must[int](t)(s.Nodes.AdvanceNodes(ctx, startTime))
			mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionOff}))
			l := leaseBMCs(t, s, startTime, 1)[0]
			mustSucceed(t, s.Power.CheckPowerAction(ctx, l.BMC, func(*api.Node) {}))
			mustSucceed(t, change(uuid, node))
			if err := s.Power.CheckPowerAction(ctx, l.BMC, func(*api.Node) {}); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
	})
}

func TestPowerOffNeedsDrainOrForce(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	uuid, node := poweredNode(t, s, 1)
	off := api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionOff}
	wantCode(t, requestPower(t, s, off), api.CodeConflict)
	must[api.Node](t)(s.At(startTime, ada).DrainNode(ctx, node, api.Override{}))
	must[int](t)(s.Nodes.AdvanceNodes(ctx, startTime))
	mustSucceed(t, requestPower(t, s, off))
	must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.Resume))
	poll := leaseBMCs(t, s, startTime, 1)[0]
	if o := storedBMC(t, s, uuid).Operation; poll.Run != nil || o.Outcome != api.PowerFailed {
		t.Errorf("the node returned to service before the action started: %+v", o)
	}

	off.Force = true
	impacts := func([]string) []api.Impact { return []api.Impact{{Module: "db"}} }
	if err := errorOf(s.Power.QueueRequest(ctx, startTime, ada, off, nil, impacts)); api.ImpactsOf(err) == nil {
		t.Errorf("unconfirmed impact: %v", err)
	}
	off.Confirm = []string{"db"}
	mustSucceed(t, errorOf(s.Power.QueueRequest(ctx, startTime, ada, off, nil, impacts)))
	if late := leaseBMCs(t, s, startTime.Add(time.Hour), 1)[0]; late.Run != nil {
		t.Error("an action started an hour after its request")
	}
}

func TestPowerOnIsStaggered(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	var ids []string
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		mustImport(t, s, api.ExpectedRow{Serial: "SER77" + name, Hostname: name})
		ids = append(ids, expectedByHostname(t, s, name).ID)
		confirmTestBMC(t, s, ids[len(ids)-1])
	}
	mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: ids, Action: api.PowerActionOn}))
	leaseBMCs(t, s, startTime, 1)
	leaseBMCs(t, s, startTime.Add(time.Second), 0)
	leaseBMCs(t, s, startTime.Add(2*time.Second), 1)
	leaseBMCs(t, s, startTime.Add(30*time.Second), 2) // three are overdue
}

func TestPowerSparesNodeThatConflictsWithItsRow(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	m := machineNo(1)
	mustImport(t, s, api.ExpectedRow{Serial: m.serial, MACs: []string{"52:54:00:aa:bb:cc"}, Hostname: "a"})
	row := expectedByHostname(t, s, "a").ID
	confirmTestBMC(t, s, row)
	off := api.PowerRequest{Machines: []string{row}, Action: api.PowerActionOff}
	mustSucceed(t, requestPower(t, s, off))
	setUpNode(t, s, m, startTime)

	if l := leaseBMCs(t, s, startTime, 1)[0]; l.Run != nil {
		t.Error("a queued action on the row powers off the node")
	}
	wantCode(t, requestPower(t, s, off), api.CodeConflict)
	off.Force = true // no impact would be shown
	wantCode(t, requestPower(t, s, off), api.CodeConflict)
	wantCode(t, errorOf(s.Power.OpenSerialSession(ctx, startTime, api.SystemCaller, row, api.SerialConsoleRequest{})), api.CodeConflict)
	confirmTestBMC(t, s, m.uuid)
	off.Machines = []string{m.uuid}
	mustSucceed(t, requestPower(t, s, off))
}

func TestRestoreRepeatsNoPowerAction(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		cycled, _ := poweredNode(t, s, 1)
		mustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{cycled}, Action: api.PowerActionCycle, Force: true}))
		readmittedLater, node := poweredNode(t, s, 2)
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: readmittedLater, Reason: "burnt"}))

		must[bool](t)(s.Recovery.EnterRecovery(ctx, startTime, api.SystemCaller, recovery.Evidence{Cause: "the database was restored"}))
		mustSucceed(t, s.Recovery.SaveResumption(ctx, startTime, ada))
		mustSucceed(t, s.Power.EnforceFences(ctx, startTime))
		if l := leaseBMCs(t, s, startTime, 1)[0]; l.Run != nil || l.ServerUUID != cycled || l.State != api.PowerUnknown {
			t.Errorf("want only a poll of a machine in an unknown state, got %+v with %+v", l.BMC, l.Run)
		}
	})
}

func TestOnlyAdminsImportBMCAddresses(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	importByKey := func(r api.ExpectedRow) error {
		return errorOf(s.At(startTime, scheduler).ImportMachines(t.Context(), api.MachineImport{Rows: []api.ExpectedRow{r}}))
	}
	row := api.ExpectedRow{Serial: "SER7701", Hostname: "a", BMC: "192.0.2.9"}
	wantCode(t, importByKey(row), api.CodeForbidden)
	mustImport(t, s, row)
	row.Hostname = "b"
	mustSucceed(t, importByKey(row))
	row.BMC = "192.0.2.66"
	wantCode(t, importByKey(row), api.CodeForbidden)
}

func TestPowerRefusesAmbiguousID(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	setUpSite(t, s)
	mustImport(t, s, api.ExpectedRow{Serial: "SER7701", Hostname: "a"})
	m := machineNo(1)
	m.uuid = expectedByHostname(t, s, "a").ID
	confirmTestBMC(t, s, m.uuid)
	setUpNode(t, s, m, startTime)
	wantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{m.uuid}, Action: api.PowerActionOff}), api.CodeConflict)
}

func TestReadmissionCancelsFencingPowerOff(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	uuid, node := poweredNode(t, s, 1)
	must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: uuid, Reason: "burnt"}))
	mustSucceed(t, s.Power.EnforceFences(ctx, startTime))
	at, _ := loadMachine(t, s, uuid)
	s.mustExpire(t, startTime)
	wantLifecycleState(t, s, at, uuid, noBlockers, lifecycle.DecommissionNode)
	if !storedBMC(t, s, uuid).Operation.IsPending() {
		t.Fatal("no power-off is queued")
	}
	must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, uuid, lifecycle.Readmit))
	if l := leaseBMCs(t, s, startTime, 1)[0]; l.Run != nil {
		t.Errorf("a readmitted machine gets %+v", l.Run)
	}
}

func TestCrashedReplicaDelaysPowerOffByOneTerm(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		uuid, _ := poweredNode(t, s, 1)
		r := api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionShutdown, Force: true}
		mustSucceed(t, requestPower(t, s, r))
		l, now := leaseBMCs(t, s, startTime, 1)[0], startTime
		renew := func() (held bool) {
			now = now.Add(30 * time.Second)
			renewed, held, err := s.Power.RenewBMC(ctx, now, l)
			mustSucceed(t, err)
			l = renewed
			return held
		}
		for range 2 {
			if !renew() {
				t.Fatal("a lease cannot be renewed")
			}
		}
		r.Action = api.PowerActionOff
		mustSucceed(t, requestPower(t, s, r))
		if renew() {
			t.Error("a shutdown keeps its lease while a power-off waits")
		}
		leaseBMCs(t, s, startTime.Add(99*time.Second), 0)
		if next := leaseBMCs(t, s, startTime.Add(100*time.Second), 1)[0]; next.Run.Action != api.PowerActionOff || renew() {
			t.Errorf("after the lease expired, the action is %s, or the old lease is still held", next.Run.Action)
		}
	})
}

func TestRequestedPollsSpareTheBMC(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	uuid, _ := poweredNode(t, s, 1)
	request := func(now time.Time, want int) []power.BMCLease {
		t.Helper()
		if got := must[bool](t)(s.Power.RequestPowerPoll(ctx, now, uuid)); got != (want == 1) {
			t.Errorf("requested is %v", got)
		}
		return leaseBMCs(t, s, now, want)
	}
	request(startTime.Add(time.Second), 0)
	now := startTime.Add(10 * time.Second)
	mustSucceed(t, s.Power.ReleaseBMC(ctx, now, request(now, 1)[0], power.PowerObservation{State: api.PowerUnknown, At: now}, "wrong password"))
	request(now.Add(30*time.Second), 0)
}

func TestImpostorDoesNotInheritBMC(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	for n, reported := range map[int]string{1: api.SwapUUID(machineNo(1).uuid), 2: machineNo(9).uuid} {
		m := machineNo(n)
		mustImport(t, s, api.ExpectedRow{Serial: m.serial, Hostname: strings.ToLower(m.serial)})
		must[api.MachinePower](t)(s.Power.SaveVerifiedBMC(ctx, startTime, ada, expectedByHostname(t, s, strings.ToLower(m.serial)).ID, power.VerifiedBMC{
			ConfirmBMCRequest: api.ConfirmBMCRequest{Protocol: api.BMCIPMI, Address: "192.0.2.9"}, Identity: power.BMCIdentity{Serial: m.serial}, ReportedUUID: reported}))
		setUpNode(t, s, m, startTime)
		if got := storedBMC(t, s, m.uuid) != nil; got != (n == 1) {
			t.Errorf("machine %s has the BMC that reported %s: %v", m.uuid, reported, got)
		}
	}
}

func TestRestoreRepeatsEndOfPowerControl(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		before, after := s, openFleet(t, sqliteURL(t))
		for _, f := range []*Fleet{before, after} {
			setUpSite(t, f)
			poweredNode(t, f, 1)
			poweredNode(t, f, 2)
			poweredNode(t, f, 3)
		}
		removed, shared, kept := machineNo(1).uuid, machineNo(2).uuid, machineNo(3).uuid
		backup := must[[]api.AuditEntry](t)(after.AuditAfter(ctx, 0, "", 1000))
		mustSucceed(t, after.At(startTime, ada).RemoveBMC(ctx, removed))
		must[api.MachinePower](t)(after.At(startTime, ada).SetOwnership(ctx, shared, api.OwnershipRequest{Ownership: api.SharedMachine}))
		lost := must[[]api.AuditEntry](t)(after.AuditAfter(ctx, backup[len(backup)-1].Seq, "", 1000))

		must[bool](t)(before.Recovery.EnterRecovery(ctx, startTime, api.SystemCaller, recovery.Evidence{Cause: "the database was restored", Changes: lost}))
		if storedBMC(t, s, removed) != nil || storedBMC(t, s, shared) != nil || storedBMC(t, s, kept) == nil {
			t.Error("the wrong machines have BMCs")
		}
		if o := must[api.MachinePower](t)(s.At(startTime, api.SystemCaller).MachinePower(ctx, shared)).Ownership; o != api.SharedMachine {
			t.Errorf("the shared machine is %s", o)
		}
	})
}
