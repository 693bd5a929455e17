package machines_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/testbed"
)

// A subject is a machine that awaits setup or, if it has a node, is drained.
type subject struct {
	*testing.T
	s       *Fixture
	machine Machine
	node    string
	now     time.Time
	id      string // of the burn-in
}

func waiting(t *testing.T, s *Fixture, n int) *subject {
	AnnounceAndSurvey(t, s, MachineNo(n), StartTime)
	return &subject{T: t, s: s, machine: MachineNo(n), now: StartTime}
}

func inService(t *testing.T, s *Fixture, n int) *subject {
	SetUpNode(t, s, MachineNo(n), StartTime)
	return &subject{T: t, s: s, machine: MachineNo(n), now: StartTime, node: CurrentNode(t, s, MachineNo(n).UUID).ID}
}

func drained(t *testing.T, s *Fixture, n int) *subject {
	m := inService(t, s, n)
	PausePlanning(t, s)
	m.transition(lifecycle.Quiesce)
	s.MustExpire(t, m.now)
	return m
}

func (m *subject) admin() httpapi.Session { return m.s.At(m.now, Ada) }

func (m *subject) transition(e api.Event) {
	m.Helper()
	MustSucceed(m, ErrorOf(m.admin().TransitionNode(m.Context(), m.node, e)))
}

func (m *subject) tryStart() error {
	b, err := m.admin().StartBurnIn(m.Context(), m.machine.UUID, api.BurnInRequest{Seconds: 600})
	m.id = b.ID
	return err
}

// start starts a burn-in of ten minutes, and sends the first report.
func (m *subject) start() {
	m.Helper()
	MustSucceed(m, m.tryStart())
	m.want(api.BurnInPending, "")
	m.report(api.BurnInReport{Execution: "first",
		Checks: []api.BurnInCheck{{Part: api.BurnInMemory, State: api.BurnInRunning}}})
	m.want(api.BurnInRunning, "")
}

func (m *subject) report(r api.BurnInReport) {
	m.Helper()
	if r.ID = m.id; m.node != "" {
		MustSucceed(m, m.s.At(m.now, api.Caller{NodeID: m.node}).LinkBurnIn(m.Context(), r))
	} else {
		m.reportOnBus("s1", r)
	}
}

func (m *subject) reportOnBus(session string, r api.BurnInReport) {
	m.Helper()
	r.ID = m.id
	MustSucceed(m, m.s.At(m.now, BooterCaller).ReportTask(m.Context(), m.machine.UUID,
		api.BusTaskReport{Session: session, Report: r}))
}

func result(state api.BurnInState, speed int64) api.BurnInReport {
	return api.BurnInReport{Execution: "first", Done: true, Checks: []api.BurnInCheck{
		{Part: api.BurnInMemory, State: state, Seconds: 600, Speed: speed},
		{Part: "disk/B", State: api.BurnInPassed, Seconds: 600}, {Part: "disk/C", State: api.BurnInPassed, Seconds: 600},
	}}
}

func (m *subject) finish(state api.BurnInState, speed int64) {
	m.Helper()
	m.now = m.now.Add(10 * time.Minute)
	m.report(result(state, speed))
}

// want also checks that the machine is told to run exactly while the burn-in is open.
func (m *subject) want(state api.BurnInState, problem string) {
	m.Helper()
	b := Must[api.BurnIn](m)(m.admin().BurnIn(m.Context(), m.machine.UUID))
	if b.State != state || !strings.Contains(b.Problem, problem) {
		m.Fatalf("the burn-in is %s (%s), want %s (%s)", b.State, b.Problem, state, problem)
	}
	onBus := slices.Contains(Must[api.BooterFeed](m)(m.s.Netboot.BooterFeed(m.Context(), BooterCaller, 0)).Tasks,
		api.BusTask{BurnInOrder: b.BurnInOrder, Session: "s1"})
	onLink := m.node != "" &&
		Must[delivery.PendingUpdates](m)(m.s.Delivery.PendingUpdates(m.Context(), m.node, 99)).BurnIn == b.BurnInOrder
	if onBus != (state.IsOpen() && m.node == "") || onLink != (state.IsOpen() && m.node != "") {
		m.Fatalf("in state %s, offered on the boot bus: %v, and to the node: %v", state, onBus, onLink)
	}
}

func (m *subject) wantConditions(want ...string) {
	m.Helper()
	var got []string
	for _, c := range Must[[]condition.Record](m)(db.Load(m.Context(), m.s.Read, "test",
		func(r *db.ReadTx) ([]condition.Record, error) {
			return store.FindConditions(r, m.machine.UUID)
		})) {
		if c.Source == api.SourceBurnIn {
			got = append(got, string(c.Severity)+" "+c.Key)
		}
	}
	if !slices.Equal(got, want) {
		m.Fatalf("machine %s has the conditions %q, want %q", m.machine.Serial, got, want)
	}
}

func TestOnlyAFinishedRunEndsACondition(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		for _, m := range []*subject{waiting(t, s, 1), drained(t, s, 2)} {
			m.start()
			m.finish(api.BurnInFailed, 0)
			m.want(api.BurnInFailed, "memory")
			m.wantConditions("critical memory")

			m.start()
			MustSucceed(t, ErrorOf(m.admin().CancelBurnIn(t.Context(), m.machine.UUID)))
			m.wantConditions("critical memory")

			m.start()
			first := m.id
			if MustSucceed(t, m.tryStart()); m.id != first {
				t.Error("a repeated request replaced the running burn-in")
			}
			m.finish(api.BurnInPassed, 100)
			m.want(api.BurnInPassed, "")
			m.wantConditions()
		}
	})
}

func TestFaultyMachineNeedsItsSerialNumber(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		m, ctx := waiting(t, s, 1), t.Context()
		wantHold := func(want string) {
			t.Helper()
			in := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, m.machine.UUID))
			hold := in.Hold
			if hold != "" && !slices.Contains(in.Warnings, hold) {
				t.Errorf("the warnings lack %q: %q", hold, in.Warnings)
			}
			if reason, _, _ := strings.Cut(hold, ";"); reason != want {
				t.Errorf("got %q, want %q", hold, want)
			}
			x := Must[api.Explanation](t)(m.admin().Explain(ctx, api.SubjectMachine, m.machine.UUID))
			if hold != "" && !slices.Contains(x.Waits, api.PlanLine{Text: hold}) {
				t.Errorf("the explanation lacks %q: %+v", hold, x)
			}
		}
		m.start()
		wantHold("")
		partial := result(api.BurnInFailed, 0)
		partial.Done = false
		m.report(partial)
		wantHold("the machine's burn-in has found a fault")
		MustSucceed(t, ErrorOf(m.admin().CancelBurnIn(api.WithReason(ctx, "enough"), m.machine.UUID)))
		wantHold("the machine has the critical condition burn-in/memory")
		request := api.AcknowledgeRequest{Conditions: []string{"burn-in/memory"}}
		MustSucceed(t, ErrorOf(m.admin().AcknowledgeConditions(ctx, m.machine.UUID, request)))
		wantHold("")
	})
}

func TestCutShortIsNotAPass(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		ctx := t.Context()
		restart := func(m *subject) { m.report(api.BurnInReport{Execution: "second"}) }
		for i, c := range []struct {
			subject func(*testing.T, *Fixture, int) *subject
			cut     func(*subject)
			state   api.BurnInState
			problem string
		}{
			{waiting, restart, api.BurnInIncomplete, "restarted"},
			{drained, restart, api.BurnInIncomplete, "restarted"},
			{waiting, func(m *subject) { CompleteSetup(t, s, m.machine, m.now) }, api.BurnInCanceled, "setup was approved"},
			{drained, func(m *subject) { m.transition(lifecycle.Resume) }, api.BurnInCanceled, "drain ended"},
			{drained, func(m *subject) { m.transition(lifecycle.GracefulRemove) }, api.BurnInCanceled, "drain ended"},
			{drained, func(m *subject) {
				MustSucceed(t, ErrorOf(m.admin().TransitionRegistration(ctx, m.machine.UUID, lifecycle.Disable)))
			}, api.BurnInCanceled, "disabled"},
			{drained, func(m *subject) {
				GiveOrder(t, s, m.node, api.OrderReboot)
				m.want(api.BurnInRunning, "")
				AskPermission(t, s, m.node, "b1")
				WantErrorText(t, ErrorOf(m.admin().StartBurnIn(ctx, m.machine.UUID, api.BurnInRequest{})), "restart the machine")
			}, api.BurnInCanceled, "restart the machine"},
			{drained, func(m *subject) {
				e := api.Erasure{ID: "e1", State: api.ErasurePending, ServerUUID: m.machine.UUID,
					ErasurePlan: api.ErasurePlan{NodeID: m.node, Disk: DiskInSlot("sdx", "X1").Disk}}
				MustSucceed(t, s.Write(ctx, "test", m.now, Ada, func(tx *store.Tx) error { return tx.AddErasure(&e) }))
				m.want(api.BurnInRunning, "")
				MustSucceed(t, ErrorOf(s.At(m.now, api.Caller{NodeID: m.node}).LinkErasure(ctx, api.ErasureReport{ID: e.ID, Start: &e.Disk})))
				WantErrorText(t, ErrorOf(m.admin().StartBurnIn(ctx, m.machine.UUID, api.BurnInRequest{})), "erased")
			}, api.BurnInCanceled, "erasure"},
			{drained, func(m *subject) {
				ConfirmBMC(t, s, m.machine.UUID)
				powerOff := func(seen api.PowerState, failure string) {
					MustSucceed(t, ErrorOf(m.admin().RequestPower(ctx, api.PowerRequest{Machines: []string{m.machine.UUID}, Action: api.PowerActionOff})))
					MustSucceed(t, s.Power.ReleaseBMC(ctx, m.now, LeaseBMCs(t, s, m.now, 1)[0], power.PowerObservation{State: seen, At: m.now}, failure))
				}
				powerOff(api.PowerUnknown, "the BMC reports another identity")
				m.want(api.BurnInRunning, "")
				powerOff(api.PowerOff, "")
			}, api.BurnInCanceled, "power off"},
			{drained, func(m *subject) { // other hardware becomes the node, and must not finish the old one's test
				token, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: m.node})
				q := MachineNo(100).EnrollRequest(token, secret, 1)
				MustSucceed(t, ErrorOf(s.Registration.RedeemToken(ctx, m.now, Anonymous, q)))
			}, api.BurnInCanceled, "left the fleet"},
			{waiting, func(m *subject) {
				r := result(api.BurnInPassed, 100)
				m.now, r.Checks[2].State = m.now.Add(10*time.Minute), api.BurnInSkipped
				m.report(r)
			}, api.BurnInIncomplete, "tested 1 of its 2 disks"},
			{drained, func(m *subject) { m.now = m.now.Add(api.BurnInSilence) }, api.BurnInIncomplete, "stopped reporting"},
			{waiting, func(m *subject) { s.MustExpire(t, m.now.Add(api.BurnInSilence)) }, api.BurnInIncomplete,
				"stopped reporting"},
			{drained, func(m *subject) {
				MustSucceed(t, ErrorOf(s.Recovery.EnterRecovery(ctx, m.now, api.SystemCaller,
					recovery.Evidence{Cause: "restored"})))
			}, api.BurnInCanceled, "back in time"},
		} {
			m := c.subject(t, s, i+1)
			m.start()
			c.cut(m)
			m.finish(api.BurnInPassed, 100)
			if m.want(c.state, c.problem); c.state == api.BurnInIncomplete {
				m.wantConditions("warning incomplete")
			} else {
				m.wantConditions()
			}
		}
	})
}

func TestOnlyTheMachineReports(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		bare, node, busy := waiting(t, s, 1), drained(t, s, 2), inService(t, s, 3)
		WantErrorText(t, busy.tryStart(), "not drained")
		for _, m := range []*subject{bare, node} {
			m.start()
			m.now = m.now.Add(10 * time.Minute)
			m.reportOnBus("another session", result(api.BurnInPassed, 1))
			busy.id = m.id
			busy.report(result(api.BurnInPassed, 1))
		}
		node.reportOnBus("s1", result(api.BurnInPassed, 1))
		bare.want(api.BurnInRunning, "")
		node.want(api.BurnInRunning, "")
	})
}

func TestSlowMachineIsFlaggedOnceItHasPeers(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		var all []*subject
		for i, speed := range []int64{19e9, 40e9, 41e9, 38e9, 39e9} {
			m := waiting(t, s, i+1)
			all = append(all, m)
			all[0].wantConditions()
			m.start()
			m.finish(api.BurnInPassed, speed)
			m.wantConditions()
		}
		all[0].want(api.BurnInPassed, "")
		all[0].wantConditions("warning memory/slow")
	})
}

func TestInventedMachinesDoNotJudgeANode(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		node := drained(t, s, 1)
		run := func(m *subject, speed int64) {
			m.start()
			m.finish(api.BurnInPassed, speed)
		}
		run(node, 40e9)
		for i := range 5 {
			run(waiting(t, s, 10+i), 900e9)
		}
		node.wantConditions()
		for i := range 4 {
			run(drained(t, s, 20+i), 80e9)
		}
		node.wantConditions("warning memory/slow")
	})
}

func TestPassCountsOnlyForTheTestedParts(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		ctx, m := t.Context(), waiting(t, s, 1)
		m.start()
		m.finish(api.BurnInPassed, 1)
		reboot := func(session string, disks ...api.Disk) {
			MustSucceed(t, ErrorOf(s.Registration.SaveAnnouncement(ctx, m.now, BooterCaller, m.machine.Announcement(session))))
			v := api.Survey{Session: session, Disks: disks}
			MustSucceed(t, s.Registration.RecordSurvey(ctx, m.now, BooterCaller, m.machine.UUID, v))
		}
		b, c := m.machine.Disks()[0], m.machine.Disks()[1]
		b.Path, c.Path = c.Path, b.Path
		reboot("s2", c, b, api.Disk{Path: "/dev/sda", Serial: "STICK", Size: 1 << 30, Removable: true})
		m.want(api.BurnInPassed, "")
		b.Serial = "SPARE"
		reboot("s3", c, b)
		WantCode(t, ErrorOf(m.admin().BurnIn(ctx, m.machine.UUID)), api.CodeNotFound)
	})
}

func TestRestore(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		ctx, bare, node := t.Context(), waiting(t, s, 1), drained(t, s, 2)
		policy := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		policy.BurnInSeconds = 600
		MustSucceed(t, ErrorOf(bare.admin().SetBootPolicy(ctx, policy)))
		MustSucceed(t, s.BurnIn.StartPolicyBurnIns(ctx, StartTime))
		MustSucceed(t, ErrorOf(s.Recovery.EnterRecovery(ctx, StartTime, api.SystemCaller, recovery.Evidence{Cause: "restored"})))
		MustSucceed(t, s.Recovery.SaveResumption(ctx, StartTime, Ada))

		MustSucceed(t, s.BurnIn.StartPolicyBurnIns(ctx, StartTime))
		bare.want(api.BurnInPending, "")
		WantErrorText(t, node.tryStart(), "the database has lost") // it may have been uncordoned since the backup
	})
}

func TestPreviewNamesTheBurnInAndItsFaults(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		m := drained(t, s, 1)
		want := func(e api.Event, text string) {
			t.Helper()
			p := Must[planner.ChangePreview](t)(s.Preview(t.Context(), StartTime, planner.WhatIf{Event: e, Nodes: []string{m.node}}))
			if got := strings.Join(p.Impact.Nodes[0].Other, "; "); !strings.HasPrefix(got, text) || text == "" && got != "" {
				t.Errorf("%s: %q, want %q", e, got, text)
			}
		}
		m.start()
		want(lifecycle.Quiesce, "")
		want(planner.WhatIfReboot, "its burn-in")
		want(lifecycle.Resume, "its burn-in")
		m.finish(api.BurnInFailed, 0)
		want(planner.WhatIfReboot, "")
		want(lifecycle.Resume, "has a critical condition")
	})
}

func TestPolicy(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		p.OK(ErrorOf(p.Admin.OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 3600})))
		policy := MustCall(p, p.Admin.BootPolicy)
		policy.BurnInSeconds = 60
		p.WantProblem(ErrorOf(p.Full.SetBootPolicy(ctx, policy)), api.CodeForbidden)
		p.OK(ErrorOf(p.Admin.SetBootPolicy(ctx, policy)))
		if r := p.MustRegister(); r.State != api.Pending {
			p.Errorf("the window made a machine %s without a burn-in", r.State)
		}
		p.WantErrorText(ErrorOf(p.Admin.OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 60})),
			"burn-in")

		good, hurried := p.NewBareMachine(11), p.NewBareMachine(12)
		approve := func(m *BareMachine, serial string) error {
			plan := MustCall(p, func(ctx context.Context) (api.SetupPlan, error) {
				return p.Admin.PlanSetup(ctx, m.UUID, api.SetupRequest{})
			})
			return ErrorOf(p.Admin.ApproveSetup(ctx, m.UUID,
				api.SetupApproval{Plan: plan.Digest, Review: plan.Digest, Confirm: serial}))
		}
		var b api.BurnIn
		for _, m := range []*BareMachine{hurried, good} {
			m.ReadyForApproval()
			testbed.WaitFor(p, "the policy starts a burn-in",
				func() bool { b, _ = p.Admin.BurnIn(ctx, m.UUID); return b.Seconds == 60 })
			p.WantErrorText(approve(m, ""), "has not passed one")
		}
		p.WantProblem(ErrorOf(p.Admin.StartBurnIn(ctx, good.UUID, api.BurnInRequest{Seconds: 1})), api.CodeInvalid)
		p.OK(approve(hurried, hurried.Serial))

		// The booter keeps reporting, because its silence would disconnect the machine.
		letPass := func(seconds int) {
			for range seconds {
				p.OK(p.Booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1"}))
				p.Advance(time.Second)
			}
			p.OK(p.Control.Expiry.Tick(ctx))
		}
		letPass(60)
		r := result(api.BurnInPassed, 1)
		r.ID = b.ID
		p.OK(p.Enroll.ReportTask(ctx, good.UUID, api.BusTaskReport{Session: good.Session, Report: r}))

		// A pass that is shorter than the policy does not count.
		policy = MustCall(p, p.Admin.BootPolicy)
		policy.BurnInSeconds = 61
		p.OK(ErrorOf(p.Admin.SetBootPolicy(ctx, policy)))
		p.WantErrorText(approve(good, ""), "has not passed one")
		testbed.WaitFor(p, "the policy starts a longer one",
			func() bool { b, _ = p.Admin.BurnIn(ctx, good.UUID); return b.Seconds == 61 })
		letPass(61)
		r.ID = b.ID
		p.OK(p.Enroll.ReportTask(ctx, good.UUID, api.BusTaskReport{Session: good.Session, Report: r}))
		p.OK(approve(good, ""))
	})
}

func TestResetForgetsTheResult(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		m := drained(t, s, 1)
		m.start()
		m.finish(api.BurnInPassed, 1)
		MustSucceed(t, ErrorOf(m.admin().TransitionRegistration(t.Context(), m.machine.UUID, lifecycle.FactoryReset)))
		WantCode(t, ErrorOf(m.admin().BurnIn(t.Context(), m.machine.UUID)), api.CodeNotFound)
	})
}
