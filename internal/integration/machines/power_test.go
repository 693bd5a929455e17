package machines_test

import (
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

// poweredNode sets up machine n with a BMC, and returns its UUID and node ID.
func poweredNode(t testing.TB, s *Fixture, n int) (uuid, node string) {
	t.Helper()
	SetUpNode(t, s, MachineNo(n), StartTime)
	ConfirmBMC(t, s, MachineNo(n).UUID)
	return MachineNo(n).UUID, CurrentNode(t, s, MachineNo(n).UUID).ID
}

func requestPower(t testing.TB, s *Fixture, r api.PowerRequest) error {
	return ErrorOf(s.Power.QueueRequest(t.Context(), StartTime, Ada, r, nil, func([]string) []api.Impact { return nil }))
}

func TestPowerControlEndsWithMembership(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		removed, node := poweredNode(t, s, 1)
		Must[api.Node](t)(s.At(StartTime, Ada).RemoveNode(ctx, node, api.RemoveNodeRequest{}))
		Must[int](t)(s.Nodes.AdvanceNodes(ctx, StartTime))
		deleted, _ := poweredNode(t, s, 2)
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, deleted, lifecycle.Disable))
		MustSucceed(t, s.At(StartTime, Ada).DeleteRegistration(ctx, deleted, deleted))
		shared, _ := poweredNode(t, s, 3)
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{shared}, Ownership: api.SharedMachine}))
		expunged, node := poweredNode(t, s, 4)
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: expunged, Reason: "burnt"}))
		Must[int](t)(s.Nodes.AdvanceNodes(ctx, StartTime))

		for uuid, want := range map[string]bool{removed: false, deleted: false, shared: false, expunged: true} {
			if got := StoredBMC(t, s, uuid).Controllable(); got != want {
				t.Errorf("machine %s: controllable is %v, want %v", uuid, got, want)
			}
		}
		WantCode(t, ErrorOf(s.Power.BMCIdentity(ctx, shared)), api.CodeConflict)
		WantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{expunged}, Action: api.PowerActionOn}), api.CodeConflict)
		dump := DumpDB(t, RawDB(t, s))
		if strings.Contains(dump, BMCPassword) || strings.Count(dump, store.ActionRemoveBMC) != 3 {
			t.Errorf("want three audited removals and no password in:\n%s", dump)
		}
	})
}

func TestExpectedMachineKeepsItsBMC(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	netbooted, registered := MachineNo(1), MachineNo(2)
	MustImport(t, s, api.ExpectedRow{Serial: netbooted.Serial, Hostname: "a"}, api.ExpectedRow{Serial: registered.Serial, Hostname: "b"},
		api.ExpectedRow{Serial: "GONE123", Hostname: "c"}, api.ExpectedRow{MACs: []string{"52:54:00:aa:bb:cc"}, Hostname: "d"})
	for _, name := range []string{"a", "b", "c"} {
		ConfirmBMC(t, s, ExpectedByHostname(t, s, name).ID)
	}
	WantCode(t, ErrorOf(s.Power.BMCIdentity(ctx, ExpectedByHostname(t, s, "d").ID)), api.CodeConflict)
	MustSucceed(t, s.At(StartTime, Ada).RemoveExpected(ctx, ExpectedByHostname(t, s, "c").ID))
	AnnounceAndSurvey(t, s, netbooted, StartTime)
	Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, registered.RegisterRequest()))

	if all := Must[api.Page[api.MachinePower]](t)(s.At(StartTime, api.SystemCaller).PowerStates(ctx, api.PowerFilter{})).Items; len(all) != 2 {
		t.Errorf("BMCs: %+v", all)
	}
	MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{netbooted.UUID}, Action: api.PowerActionOff}))
	WantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{registered.UUID}, Action: api.PowerActionOff}), api.CodeConflict)
	LeaseBMCs(t, s, StartTime.Add(time.Minute), 1) // the shared machine is not even polled
	Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{registered.UUID}, Ownership: api.FleetOwned}))
	MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{registered.UUID}, Action: api.PowerActionOff}))
}

func TestImportedMachineIsCheckedOnceItRegisters(t *testing.T) {
	s, m := NewFixture(t, SQLiteURL(t)), MachineNo(1)
	SetUpSite(t, s)
	MustImport(t, s, api.ExpectedRow{Serial: m.Serial, Hostname: "a"})
	ConfirmBMC(t, s, ExpectedByHostname(t, s, "a").ID)
	checks := func() int {
		return len(Must[[]power.HealthCheck](t)(s.Power.ClaimHealthChecks(t.Context(), StartTime, 1)))
	}
	before := checks()
	// It may have been checked under a registration that has expired.
	MustSucceed(t, s.Power.Write(t.Context(), "testing", StartTime, Ada, func(t *store.Tx) error {
		return ErrorOf(t.Exec(postponeChecksQuery, db.Micros(StartTime.Add(time.Hour))))
	}))
	AnnounceAndSurvey(t, s, m, StartTime)
	if after := checks(); before != 0 || after != 1 {
		t.Errorf("%d checks before the registration, and %d after it", before, after)
	}
}

var postponeChecksQuery = db.Define("test/postpone-checks", `UPDATE bmcs SET check_due_at = $1`)

func TestPowerPollsAreExclusiveAndBackOff(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		uuid, _ := poweredNode(t, s, 1)
		if got := StoredBMC(t, s, uuid).StateAt(StartTime.Add(api.MaxPowerAge + time.Second)); got != api.PowerUnknown {
			t.Errorf("old evidence shows as %s", got)
		}
		entries := len(Must[[]api.AuditEntry](t)(s.AuditAfter(ctx, 0, "", 1000)))
		now := StartTime
		for _, minutes := range []time.Duration{1, 1, 2, 4, 8, 16, 16} {
			now = now.Add(minutes * time.Minute)
			LeaseBMCs(t, s, now.Add(-time.Second), 0)
			l := LeaseBMCs(t, s, now, 1)[0]
			LeaseBMCs(t, s, now.Add(power.BMCLeaseTerm-time.Second), 0)
			MustSucceed(t, s.Power.ReleaseBMC(ctx, now, l, power.PowerObservation{State: api.PowerUnknown, At: now}, "no answer"))
		}
		if got := len(Must[[]api.AuditEntry](t)(s.AuditAfter(ctx, 0, "", 1000))); got != entries {
			t.Errorf("polls wrote %d audit entries", got-entries)
		}

		// The result of a replica that lost its lease is discarded.
		lost := LeaseBMCs(t, s, now.Add(time.Hour), 1)[0]
		now = now.Add(2 * time.Hour)
		LeaseBMCs(t, s, now, 1)
		MustSucceed(t, s.Power.ReleaseBMC(ctx, now, lost, power.PowerObservation{State: api.PowerOff, At: now}, ""))
		if StoredBMC(t, s, uuid).OffSince(StartTime, now) {
			t.Error("an expired lease produced evidence")
		}
	})
}

// A node that is switched off and on again has lost its connection, although its last poll is recent.
func TestPowerOnRemembersThatTheMachineWasOff(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	uuid, _ := poweredNode(t, s, 1)
	carryOut := func(r api.PowerRequest, state api.PowerState) {
		r.Machines = []string{uuid}
		MustSucceed(t, requestPower(t, s, r))
		lease := LeaseBMCs(t, s, StartTime, 1)[0]
		MustSucceed(t, s.Power.ReleaseBMC(ctx, StartTime, lease, power.PowerObservation{State: state, At: StartTime}, ""))
	}
	carryOut(api.PowerRequest{Action: api.PowerActionOff, Force: true}, api.PowerOff)
	carryOut(api.PowerRequest{Action: api.PowerActionOn}, api.PowerOn)
	seen := StoredBMC(t, s, uuid).Power(StartTime)
	if _, isOff := seen.OffAfter(StartTime.Add(-time.Second)); !isOff {
		t.Error("a poll from before the power cut counts as contact")
	}
	if _, isOff := seen.OffAfter(StartTime.Add(time.Second)); isOff {
		t.Error("a poll after the boot does not count as contact")
	}
}

func TestPowerOffInterruptsCycle(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	uuid, _ := poweredNode(t, s, 1)
	MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionCycle, Force: true}))
	cycle, off := LeaseBMCs(t, s, StartTime, 1)[0], power.PowerObservation{State: api.PowerOff, At: StartTime}
	if !Must[bool](t)(s.Power.SaveCycleOff(ctx, StartTime, cycle, off)) || StoredBMC(t, s, uuid).OffSince(StartTime, StartTime) {
		t.Fatal("a cycle must go on, and its pause must not count as off")
	}
	MustSucceed(t, s.Power.AbandonBMC(ctx, StartTime, cycle))
	if cycle = LeaseBMCs(t, s, StartTime, 1)[0]; cycle.Run.OffAt.IsZero() {
		t.Error("a resumed cycle would power the machine off again")
	}
	MustSucceed(t, s.Write(ctx, "fencing", StartTime, api.SystemCaller, func(tx *store.Tx) error { return power.RequestPowerOff(tx, uuid, "expunged") }))
	if Must[bool](t)(s.Power.SaveCycleOff(ctx, StartTime, cycle, off)) {
		t.Error("the cycle would power the machine on after a request to power it off")
	}
	if StoredBMC(t, s, uuid).OffSince(StartTime, StartTime) {
		t.Error("the machine counts as off while the cycle's replica may still switch it on")
	}
	MustSucceed(t, s.Power.ReleaseBMC(ctx, StartTime, cycle, power.PowerObservation{State: api.PowerOn, At: StartTime}, ""))
	MustSucceed(t, s.Power.ReleaseBMC(ctx, StartTime, LeaseBMCs(t, s, StartTime, 1)[0], off, ""))
	b := StoredBMC(t, s, uuid)
	if !b.OffSince(StartTime, StartTime) || b.OffSince(StartTime.Add(time.Second), StartTime.Add(time.Second)) || b.OffSince(StartTime, StartTime.Add(time.Hour)) {
		t.Errorf("evidence: %+v", b)
	}
}

func TestLateCycleIsNotLeftOff(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	uuid, _ := poweredNode(t, s, 1)
	MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionCycle, Force: true}))
	deadline := StartTime.Add(10 * time.Minute)
	cycle, off := LeaseBMCs(t, s, deadline, 1)[0], power.PowerObservation{State: api.PowerOff, At: deadline.Add(time.Second)}
	if !Must[bool](t)(s.Power.SaveCycleOff(ctx, off.At, cycle, off)) {
		t.Fatal("a cycle that started in time leaves its machine off")
	}
	LeaseBMCs(t, s, StartTime.Add(time.Hour), 1) // after an outage
	if o := StoredBMC(t, s, uuid).Operation; !strings.Contains(o.Error, "left off") {
		t.Errorf("the failure hides that the machine is off: %+v", o)
	}
}

func TestPowerOnCallsOffWaitingCycle(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	SetUpSite(t, s)
	first, _ := poweredNode(t, s, 1)
	second, _ := poweredNode(t, s, 2)
	MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{first, second}, Action: api.PowerActionCycle, Force: true}))
	LeaseBMCs(t, s, StartTime, 1)
	WantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{second}, Action: api.PowerActionIdentifyOn}), api.CodeConflict)
	MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{first, second}, Action: api.PowerActionOn}))
	if l := LeaseBMCs(t, s, StartTime.Add(api.DefaultPowerStagger), 1)[0]; l.Run.Action != api.PowerActionOn {
		t.Errorf("the second machine gets %+v", l.Run)
	}
}

func TestRunningPowerActionIsCheckedAgain(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, n := t.Context(), 0
		SetUpSite(t, s)
		PausePlanning(t, s)
		for want, change := range map[string]func(uuid, node string) error{
			"canceled": func(uuid, _ string) error {
				return ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{uuid}, Ownership: api.SharedMachine}))
			},
			"not drained": func(_, node string) error {
				return ErrorOf(s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.Resume))
			},
		} {
			n++
			uuid, node := poweredNode(t, s, n)
			Must[api.Node](t)(s.At(StartTime, Ada).DrainNode(ctx, node, api.Override{}))
			Must[int](t)(s.Nodes.AdvanceNodes(ctx, StartTime))
			MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionOff}))
			l := LeaseBMCs(t, s, StartTime, 1)[0]
			MustSucceed(t, s.Power.CheckPowerAction(ctx, l.BMC, func(*api.Node) {}))
			MustSucceed(t, change(uuid, node))
			if err := s.Power.CheckPowerAction(ctx, l.BMC, func(*api.Node) {}); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
	})
}

func TestPowerOffNeedsDrainOrForce(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	PausePlanning(t, s)
	uuid, node := poweredNode(t, s, 1)
	off := api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionOff}
	WantCode(t, requestPower(t, s, off), api.CodeConflict)
	Must[api.Node](t)(s.At(StartTime, Ada).DrainNode(ctx, node, api.Override{}))
	Must[int](t)(s.Nodes.AdvanceNodes(ctx, StartTime))
	MustSucceed(t, requestPower(t, s, off))
	Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.Resume))
	poll := LeaseBMCs(t, s, StartTime, 1)[0]
	if o := StoredBMC(t, s, uuid).Operation; poll.Run != nil || o.Outcome != api.PowerFailed {
		t.Errorf("the node returned to service before the action started: %+v", o)
	}

	off.Force = true
	impacts := func([]string) []api.Impact { return []api.Impact{{Module: "db"}} }
	if err := ErrorOf(s.Power.QueueRequest(ctx, StartTime, Ada, off, nil, impacts)); api.ImpactsOf(err) == nil {
		t.Errorf("unconfirmed impact: %v", err)
	}
	off.Confirm = []string{"db"}
	MustSucceed(t, ErrorOf(s.Power.QueueRequest(ctx, StartTime, Ada, off, nil, impacts)))
	if late := LeaseBMCs(t, s, StartTime.Add(time.Hour), 1)[0]; late.Run != nil {
		t.Error("an action started an hour after its request")
	}
}

func TestPowerOnIsStaggered(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	var ids []string
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		MustImport(t, s, api.ExpectedRow{Serial: "SER77" + name, Hostname: name})
		ids = append(ids, ExpectedByHostname(t, s, name).ID)
		ConfirmBMC(t, s, ids[len(ids)-1])
	}
	MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: ids, Action: api.PowerActionOn}))
	LeaseBMCs(t, s, StartTime, 1)
	LeaseBMCs(t, s, StartTime.Add(time.Second), 0)
	LeaseBMCs(t, s, StartTime.Add(2*time.Second), 1)
	LeaseBMCs(t, s, StartTime.Add(30*time.Second), 2) // three are overdue
}

func TestPowerSparesNodeThatConflictsWithItsRow(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	m := MachineNo(1)
	MustImport(t, s, api.ExpectedRow{Serial: m.Serial, MACs: []string{"52:54:00:aa:bb:cc"}, Hostname: "a"})
	row := ExpectedByHostname(t, s, "a").ID
	ConfirmBMC(t, s, row)
	off := api.PowerRequest{Machines: []string{row}, Action: api.PowerActionOff}
	MustSucceed(t, requestPower(t, s, off))
	SetUpNode(t, s, m, StartTime)

	if l := LeaseBMCs(t, s, StartTime, 1)[0]; l.Run != nil {
		t.Error("a queued action on the row powers off the node")
	}
	WantCode(t, requestPower(t, s, off), api.CodeConflict)
	off.Force = true // no impact would be shown
	WantCode(t, requestPower(t, s, off), api.CodeConflict)
	WantCode(t, ErrorOf(s.Power.OpenSerialSession(ctx, StartTime, api.SystemCaller, row, api.SerialConsoleRequest{})), api.CodeConflict)
	ConfirmBMC(t, s, m.UUID)
	off.Machines = []string{m.UUID}
	MustSucceed(t, requestPower(t, s, off))
}

func TestRestoreRepeatsNoPowerAction(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		cycled, _ := poweredNode(t, s, 1)
		MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{cycled}, Action: api.PowerActionCycle, Force: true}))
		readmittedLater, node := poweredNode(t, s, 2)
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: readmittedLater, Reason: "burnt"}))

		Must[bool](t)(s.Recovery.EnterRecovery(ctx, StartTime, api.SystemCaller, recovery.Evidence{Cause: "the database was restored"}))
		MustSucceed(t, s.Recovery.SaveResumption(ctx, StartTime, Ada))
		MustSucceed(t, s.Power.EnforceFences(ctx, StartTime))
		if l := LeaseBMCs(t, s, StartTime, 1)[0]; l.Run != nil || l.ServerUUID != cycled || l.State != api.PowerUnknown {
			t.Errorf("want only a poll of a machine in an unknown state, got %+v with %+v", l.BMC, l.Run)
		}
	})
}

func TestOnlyAdminsImportBMCAddresses(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	importByKey := func(r api.ExpectedRow) error {
		return ErrorOf(s.At(StartTime, Scheduler).ImportMachines(t.Context(), api.MachineImport{Rows: []api.ExpectedRow{r}}))
	}
	row := api.ExpectedRow{Serial: "SER7701", Hostname: "a", BMC: "192.0.2.9"}
	WantCode(t, importByKey(row), api.CodeForbidden)
	MustImport(t, s, row)
	row.Hostname = "b"
	MustSucceed(t, importByKey(row))
	row.BMC = "192.0.2.66"
	WantCode(t, importByKey(row), api.CodeForbidden)
}

func TestPowerRefusesAmbiguousID(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	SetUpSite(t, s)
	MustImport(t, s, api.ExpectedRow{Serial: "SER7701", Hostname: "a"})
	m := MachineNo(1)
	m.UUID = ExpectedByHostname(t, s, "a").ID
	ConfirmBMC(t, s, m.UUID)
	SetUpNode(t, s, m, StartTime)
	WantCode(t, requestPower(t, s, api.PowerRequest{Machines: []string{m.UUID}, Action: api.PowerActionOff}), api.CodeConflict)
}

func TestReadmissionCancelsFencingPowerOff(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	uuid, node := poweredNode(t, s, 1)
	Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: uuid, Reason: "burnt"}))
	MustSucceed(t, s.Power.EnforceFences(ctx, StartTime))
	at, _ := LoadMachine(t, s, uuid)
	s.MustExpire(t, StartTime)
	WantLifecycleState(t, s, at, uuid, NoBlockers, lifecycle.DecommissionNode)
	if !StoredBMC(t, s, uuid).Operation.IsPending() {
		t.Fatal("no power-off is queued")
	}
	Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, uuid, lifecycle.Readmit))
	if l := LeaseBMCs(t, s, StartTime, 1)[0]; l.Run != nil {
		t.Errorf("a readmitted machine gets %+v", l.Run)
	}
}

func TestCrashedReplicaDelaysPowerOffByOneTerm(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		uuid, _ := poweredNode(t, s, 1)
		r := api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionShutdown, Force: true}
		MustSucceed(t, requestPower(t, s, r))
		l, now := LeaseBMCs(t, s, StartTime, 1)[0], StartTime
		renew := func() (held bool) {
			now = now.Add(30 * time.Second)
			renewed, held, err := s.Power.RenewBMC(ctx, now, l)
			MustSucceed(t, err)
			l = renewed
			return held
		}
		for range 2 {
			if !renew() {
				t.Fatal("a lease cannot be renewed")
			}
		}
		r.Action = api.PowerActionOff
		MustSucceed(t, requestPower(t, s, r))
		if renew() {
			t.Error("a shutdown keeps its lease while a power-off waits")
		}
		LeaseBMCs(t, s, StartTime.Add(99*time.Second), 0)
		if next := LeaseBMCs(t, s, StartTime.Add(100*time.Second), 1)[0]; next.Run.Action != api.PowerActionOff || renew() {
			t.Errorf("after the lease expired, the action is %s, or the old lease is still held", next.Run.Action)
		}
	})
}

func TestRequestedPollsSpareTheBMC(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	uuid, _ := poweredNode(t, s, 1)
	request := func(now time.Time, want int) []power.BMCLease {
		t.Helper()
		if got := Must[bool](t)(s.Power.RequestPowerPoll(ctx, now, uuid)); got != (want == 1) {
			t.Errorf("requested is %v", got)
		}
		return LeaseBMCs(t, s, now, want)
	}
	request(StartTime.Add(time.Second), 0)
	now := StartTime.Add(10 * time.Second)
	MustSucceed(t, s.Power.ReleaseBMC(ctx, now, request(now, 1)[0], power.PowerObservation{State: api.PowerUnknown, At: now}, "wrong password"))
	request(now.Add(30*time.Second), 0)
}

func TestImpostorDoesNotInheritBMC(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	for n, reported := range map[int]string{1: api.SwapUUID(MachineNo(1).UUID), 2: MachineNo(9).UUID} {
		m := MachineNo(n)
		MustImport(t, s, api.ExpectedRow{Serial: m.Serial, Hostname: strings.ToLower(m.Serial)})
		Must[api.MachinePower](t)(s.Power.SaveVerifiedBMC(ctx, StartTime, Ada, ExpectedByHostname(t, s, strings.ToLower(m.Serial)).ID, power.VerifiedBMC{
			ConfirmBMCRequest: api.ConfirmBMCRequest{Protocol: api.BMCIPMI, Address: "192.0.2.9"}, Identity: power.BMCIdentity{Serial: m.Serial}, ReportedUUID: reported}))
		SetUpNode(t, s, m, StartTime)
		if got := StoredBMC(t, s, m.UUID) != nil; got != (n == 1) {
			t.Errorf("machine %s has the BMC that reported %s: %v", m.UUID, reported, got)
		}
	}
}

func TestRestoreRepeatsEndOfPowerControl(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		before, after := s, NewFixture(t, SQLiteURL(t))
		for _, f := range []*Fixture{before, after} {
			SetUpSite(t, f)
			poweredNode(t, f, 1)
			poweredNode(t, f, 2)
			poweredNode(t, f, 3)
		}
		removed, shared, kept := MachineNo(1).UUID, MachineNo(2).UUID, MachineNo(3).UUID
		backup := Must[[]api.AuditEntry](t)(after.AuditAfter(ctx, 0, "", 1000))
		MustSucceed(t, after.At(StartTime, Ada).RemoveBMC(ctx, removed))
		Must[[]api.MachineSettings](t)(after.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{shared}, Ownership: api.SharedMachine}))
		lost := Must[[]api.AuditEntry](t)(after.AuditAfter(ctx, backup[len(backup)-1].Seq, "", 1000))

		Must[bool](t)(before.Recovery.EnterRecovery(ctx, StartTime, api.SystemCaller, recovery.Evidence{Cause: "the database was restored", Changes: lost}))
		if StoredBMC(t, s, removed) != nil || StoredBMC(t, s, shared) != nil || StoredBMC(t, s, kept) == nil {
			t.Error("the wrong machines have BMCs")
		}
		if o := Must[api.MachinePower](t)(s.At(StartTime, api.SystemCaller).MachinePower(ctx, shared)).Ownership; o != api.SharedMachine {
			t.Errorf("the shared machine is %s", o)
		}
	})
}
