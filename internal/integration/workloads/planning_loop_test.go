package workloads_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/status"
)

// An idle fleet is replanned only after a change, such as a new module or a change in a
// node's link.
func TestPlanSkipsIdleFleet(t *testing.T) {
	t.Parallel()
	clock := &Clock{Start: time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)}
	c, err := control.Open(t.Context(), control.Config{Budget: &api.Budget{}, Dir: MigratedDir(t), Now: clock.Now})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	operator := c.As(api.Caller{Operator: "ada", Role: api.Admin})
	want := func(name string) {
		t.Helper()
		m, err := module.Parse(name, []byte(`{"module": "`+name+`", "version": 1, "place": {"replicas": 1}, "resources": [{"file": {"path": "/x", "content": "x"}}]}`))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := operator.AddModule(t.Context(), api.AddModuleRequest{Module: m}); err != nil {
			t.Fatal(err)
		}
	}
	replanned := func() (again bool) {
		t.Helper()
		c.Planning.LoopForTest().Report.Parent = "not replanned"
		if err := c.Planning.RunPlanner(t.Context()); err != nil {
			t.Fatal(err)
		}
		return c.Planning.LoopForTest().Report.Parent != "not replanned"
	}
	// A plan's own writes trigger another pass, and so does a rollout's deadline.
	settle := func() {
		t.Helper()
		for range 20 {
			if !replanned() {
				return
			}
			wait, _ := c.Planning.NextPlan()
			clock.Advance(wait)
		}
		t.Fatalf("planning never becomes idle: %+v", c.Planning.LoopForTest().Report)
	}
	want("web")
	node := EnrollNode(t, c)
	if !replanned() {
		t.Fatal("a new fleet was not planned")
	}
	settle()
	if _, at := c.Planning.LastPlan(); !at.Equal(clock.Now()) {
		t.Errorf("last plan time = %v", at)
	}
	for _, step := range []struct {
		name string
		do   func()
	}{
		{"a module is added", func() { want("db") }},
		{"a node connects", func() {
			poll, err := c.Core.Presence.BeginPoll(c.Core.Now, node, api.LinkPoll{CurrentGeneration: 1}, 0)
			if err != nil {
				t.Fatal(err)
			}
			poll.End()
		}},
		{"a node disconnects", func() { clock.Advance(2 * api.NodeSilence) }},
	} {
		step.do()
		if !replanned() {
			t.Errorf("%s, but the fleet was not replanned", step.name)
		}
		settle()
	}
}

func TestRefusedOrDryRunAcceptChangesNothing(t *testing.T) {
	f := NewReplicaPair(t)
	m, err := module.Parse("web", []byte(`{"module": "web", "version": 1, "place": {"replicas": 1}, "resources": [{"file": {"path": "/x", "content": "x"}}]}`))
	f.OK(err)
	_, err = f.A.As(Root).AddModule(t.Context(), api.AddModuleRequest{Module: m})
	f.OK(err)
	accept := func(ctx context.Context, nodes ...string) error {
		err := f.A.As(Root).AcceptRollback(ctx, api.AcceptRollbackRequest{Nodes: nodes})
		if _, at := f.A.Planning.LastPlan(); !at.IsZero() {
			t.Fatalf("accepting %v ran a planning pass", nodes)
		}
		return err
	}
	if err := accept(t.Context(), f.Node.NodeID); !api.IsCode(err, api.CodeConflict) {
		t.Errorf("accepting a node that is not held: %v, want a conflict", err)
	}
	_, err = f.A.Delivery.CheckHold(t.Context(), f.Now(), f.Node, api.LinkPoll{CurrentGeneration: 7}, true)
	f.OK(err)
	if err := accept(t.Context(), f.Node.NodeID, "00000000-0000-4000-8000-000000000000"); !api.IsCode(err, api.CodeNotFound) {
		t.Errorf("accepting a held node and an unknown one: %v, want not found", err)
	}
	if err := accept(api.WithDryRun(t.Context()), f.Node.NodeID); !errors.Is(err, api.ErrDryRun) {
		t.Errorf("a dry run of accepting a held node: %v", err)
	}
}

func TestProbeGivesEvidence(t *testing.T) {
	f := NewReplicaPair(t)
	q := f.Poll(f.A, api.LinkPoll{Capability: api.Capability})
	f.OK(f.A.Delivery.SaveLinks(t.Context()))
	f.Expect("before a probe", true, planning.NoEvidence)
	q.End()

	wantProbe(f)
	q, err := f.A.Delivery.BeginPoll(f.Context(), f.Node, api.LinkPoll{Capability: api.Capability})
	f.OK(err)
	if !f.AsksForProbe(q) || f.AsksForProbe(q) {
		t.Error("want the request made between polls to be delivered once")
	}
	if wantProbe(f); f.AsksForProbe(q) {
		t.Error("want exactly one request per interval")
	}
	q.End()

	changed := f.A.Core.Store.Changed()
	f.Poll(f.A, api.LinkPoll{Capability: api.Capability, Probed: true})
	<-changed // wakes the planner
	f.Advance(3 * time.Second)
	f.Expect("after a probe", true, 4*time.Second)
	f.Advance(-time.Minute)
	f.Expect("after the clock was set back", true, planning.NoEvidence)
}

func TestNextPlan(t *testing.T) {
	f := NewReplicaPair(t)
	for _, c := range []struct {
		report api.PlanReport
		wait   time.Duration
		due    bool
	}{
		{api.PlanReport{}, 0, false},
		{api.PlanReport{RetryAt: f.Now().Add(7 * time.Second)}, 7 * time.Second, true},
		{api.PlanReport{RetryAt: f.Now().Add(-time.Second), Probes: []string{"n"}}, 0, true},
		{api.PlanReport{RetryAt: f.Now().Add(time.Hour), Probes: []string{"n"}}, planning.EvidenceInterval, true},
		{api.PlanReport{Probes: []string{"n"}}, planning.EvidenceInterval, true},
	} {
		f.A.Planning.SetReportForTest(c.report)
		if wait, due := f.A.Planning.NextPlan(); wait != c.wait || due != c.due {
			t.Errorf("%+v: got %v, %v; want %v, %v", c.report, wait, due, c.wait, c.due)
		}
	}
}

func wantProbe(f *ReplicaPair) {
	f.A.Planning.SetReportForTest(api.PlanReport{Probes: []string{f.Node.NodeID}})
	f.A.Planning.RequestProbes()
}

func TestStatusIsCachedWhileNothingChanges(t *testing.T) {
	f := NewReplicaPair(t)
	// Every read below would wait forever if it needed the planner's lock.
	f.A.Planning.LoopForTest().Pass.Lock()
	defer f.A.Planning.LoopForTest().Pass.Unlock()
	read := f.Now()
	f.Status()
	f.Advance(status.CurrentFor / 2)
	if s := f.Status(); !s.AsOf.Equal(read) || !s.PlannedAt.IsZero() {
		t.Errorf("as of %v, planned at %v; want the first read and no plan", s.AsOf, s.PlannedAt)
	}
	_, err := f.A.As(Root).FleetHealth(t.Context())
	f.OK(err)
	_, err = f.A.As(Root).Nodes(t.Context(), api.NodeFilter{WithStatus: true})
	f.OK(err)
	_, err = f.A.As(Root).Placements(t.Context(), api.PlacementFilter{WithStatus: true})
	f.OK(err)

	f.ImportMachine("LATER")
	if s := f.Status(); s.Machines["expected"] != 1 || !s.AsOf.Equal(f.Now()) {
		t.Errorf("after an import: %+v", s)
	}
	f.A.Planning.SetReportForTest(api.PlanReport{Refused: []api.PlanLine{{Text: "no room"}, {Reason: api.PlanStopped}}})
	if s := f.Status(); s.AttentionTotals["plan_refused"] != 1 {
		t.Errorf("after a plan: %+v", s.Attention)
	}
	f.Advance(-time.Hour)
	if s := f.Status(); !s.AsOf.Equal(f.Now()) {
		t.Errorf("after the clock was set back: as of %v, want %v", s.AsOf, f.Now())
	}
}

func TestWaitingPlanIsNotRepeatedWithoutAChange(t *testing.T) {
	t.Parallel()
	ctx, clock := t.Context(), &Clock{Start: time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)}
	c := Must[*control.Control](t)(control.Open(ctx, control.Config{Budget: &api.Budget{}, Dir: MigratedDir(t), Now: clock.Now}))
	defer c.Close()
	const text = `{"module": "web", "version": 1, "place": {"replicas": 1}, "resources": [{"file": {"path": "/x", "content": "x"}}]}`
	m := Must[module.Module](t)(module.Parse("web", []byte(text)))
	if _, err := c.As(api.Caller{Operator: "ada", Role: api.Admin}).AddModule(ctx, api.AddModuleRequest{Module: m}); err != nil {
		t.Fatal(err)
	}
	node := EnrollNode(t, c)
	poll, err := c.Core.Presence.BeginPoll(c.Core.Now, node, api.LinkPoll{}, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer poll.End()
	countPlans := func() uint64 { // in five runs of the background task
		before := c.Planning.PlanCount()
		for range 5 {
			if err := c.Planning.StepForTest(ctx, time.Now()); err != nil {
				t.Fatal(err)
			}
		}
		return c.Planning.PlanCount() - before
	}
	countPlans()

	c.Planning.SetReportForTest(api.PlanReport{Probes: []string{node}, RetryAt: clock.Now().Add(2 * time.Second)})
	clock.Advance(time.Second)
	if got := countPlans(); got != 0 || !poll.TakeProbeRequest() {
		t.Errorf("before the deadline: %d plans, want none and a request for a probe", got)
	}
	clock.Advance(time.Second)
	if got := countPlans(); got != 1 {
		t.Errorf("at the deadline: %d plans, want 1", got)
	}
}
