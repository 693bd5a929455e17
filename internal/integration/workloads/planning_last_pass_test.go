package workloads_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/testbed"
)

// setUpNodes sets up n nodes and returns their sorted IDs.
func setUpNodes(t *testing.T, s *Fixture, n int) (ids []string) {
	SetUpSite(t, s)
	for i := 1; i <= n; i++ {
		SetUpNode(t, s, MachineNo(i), StartTime)
		ids = append(ids, Must[api.Registration](t)(s.Registration.Registration(t.Context(), MachineNo(i).UUID)).NodeID)
	}
	slices.Sort(ids)
	return ids
}

// threeReplicas returns replicas on one database, and nodes that have yet to get a module.
func threeReplicas(t *testing.T) (all []*Fixture, nodes []string) {
	t.Parallel()
	return newReplicas(t)
}

// newReplicas is threeReplicas for a test that is already parallel.
func newReplicas(t *testing.T) (all []*Fixture, nodes []string) {
	url := PostgresURL(t)
	for i := range 3 {
		s := NewFixture(t, url)
		s.Self.ReplicaID, all = fmt.Sprint("r", i), append(all, s)
	}
	nodes = setUpNodes(t, all[0], 6)
	Must[api.ModuleVersion](t)(all[0].At(StartTime, Ada).AddModule(t.Context(), api.AddModuleRequest{Module: MotdModule("x")}))
	return all, nodes
}

func wantDeclaredOnce(t *testing.T, s *Fixture, nodes []string) {
	t.Helper()
	for _, id := range nodes {
		if n := CountAuditEntries(t, s, store.NodeSubject(id), store.ActionDeclare); n != 1 {
			t.Errorf("node %s got %d declarations, want 1", id, n)
		}
	}
}

func TestOneReplicaPlansAndPublishes(t *testing.T) {
	all, nodes := threeReplicas(t)
	now := time.Now()
	step := func(i int) error { return all[i].Planning.StepForTest(t.Context(), now) }
	for range 3 {
		if err := errors.Join(RunConcurrently(len(all), step)...); err != nil {
			t.Fatal(err)
		}
	}
	wantDeclaredOnce(t, all[0], nodes)
	slices.SortFunc(all, func(a, b *Fixture) int { return b.Planning.CountsForTest().Rows - a.Planning.CountsForTest().Rows })
	if got := all[0].Planning.CountsForTest(); got.Stored != len(nodes) || got.Discarded > 0 {
		t.Errorf("the replica that planned: %+v", got)
	}
	want := all[0].Planning.LastRun()
	if len(want.Report.Waits) == 0 {
		t.Fatalf("the plan waits for nothing: %+v", want)
	}
	for i := 1; i < len(all); i++ {
		if err := step(i); err != nil {
			t.Fatal(err)
		}
		if got := all[i].Planning.CountsForTest(); got != (planning.Counts{}) {
			t.Errorf("another replica: %+v", got)
		}
		if diff := cmp.Diff(want, all[i].Planning.LastRun()); diff != "" {
			t.Errorf("another replica's report differs:\n%s", diff)
		}
	}
}

func TestReplicaProbesForAnothersPlan(t *testing.T) {
	all, nodes := threeReplicas(t)
	ctx, planner, other := t.Context(), all[0], all[1]
	poll, err := other.Core.Presence.BeginPoll(other.Core.Now, nodes[0], api.LinkPoll{}, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer poll.End()
	// The pass keeps its report when it publishes, so this one is shared in its place.
	planner.InjectFault(func(_ *sql.Conn, point string) error {
		if point == "declarations/add" {
			planner.Planning.SetReportForTest(api.PlanReport{Probes: nodes[:1]})
		}
		return nil
	})
	if err := errors.Join(planner.Planning.StepForTest(ctx, time.Now()), other.Planning.StepForTest(ctx, time.Now())); err != nil {
		t.Fatal(err)
	}
	if !poll.TakeProbeRequest() {
		t.Error("the agent was not asked for a probe")
	}
}

// The first replica freezes while it publishes, with the write lock.
func TestFrozenPublisherIsTakenOver(t *testing.T) {
	all, nodes := threeReplicas(t)
	frozen, paused, resume := all[0], make(chan struct{}), make(chan struct{})
	pause := sync.OnceFunc(func() { close(paused); <-resume })
	frozen.InjectFault(func(_ *sql.Conn, point string) error {
		if point == "declarations/prune" {
			pause()
		}
		return nil
	})
	resumed := make(chan error, 1)
	go func() { resumed <- frozen.Planning.StepForTest(t.Context(), time.Now()) }()
	<-paused
	// Its signs of life go on, but by these clocks they are too rare.
	for now := time.Now(); all[1].Planning.CountsForTest().Takeovers == 0 && !t.Failed(); now = now.Add(2 * planning.TakeoverDelay) {
		if err := all[1].Planning.StepForTest(t.Context(), now); err != nil {
			t.Error(err)
		}
	}
	wantDeclaredOnce(t, all[1], nodes)
	close(resume)
	if err := <-resumed; err != nil {
		t.Errorf("the resumed pass: %v", err)
	}
	wantDeclaredOnce(t, all[1], nodes)
	before := frozen.Planning.CountsForTest()
	if err := frozen.Planning.StepForTest(t.Context(), time.Now()); err != nil || frozen.Planning.CountsForTest() != before || before.Stored > 0 {
		t.Errorf("the resumed replica went on planning: %+v, then %+v, %v", before, frozen.Planning.CountsForTest(), err)
	}
}

// The first replica is only slow, and is about to publish.
func TestReplacedPassPublishesNothing(t *testing.T) {
	all, nodes := threeReplicas(t)
	slow, paused, resume := all[0], make(chan struct{}), make(chan struct{})
	pause := sync.OnceFunc(func() { close(paused); <-resume })
	slow.InjectFault(func(_ *sql.Conn, point string) error {
		if point == "committed" { // the target
			pause()
		}
		return nil
	})
	resumed := make(chan error, 1)
	go func() { resumed <- slow.Planning.StepForTest(t.Context(), time.Now()) }()
	<-paused
	for now := time.Now(); all[1].Planning.CountsForTest().Takeovers == 0 && !t.Failed(); now = now.Add(2 * planning.TakeoverDelay) {
		if err := all[1].Planning.StepForTest(t.Context(), now); err != nil {
			t.Error(err)
		}
	}
	// Its next heartbeat shows that it was replaced.
	if !testbed.Poll(func() bool { return slow.Planning.IsReplacedForTest() || t.Failed() }) {
		t.Error("the slow replica did not notice the takeover")
	}
	close(resume)
	if err := <-resumed; err != nil || slow.Planning.CountsForTest().Discarded > 0 {
		t.Errorf("the resumed pass: %+v, %v", slow.Planning.CountsForTest(), err)
	}
	wantDeclaredOnce(t, all[1], nodes)
}

func TestFailedPassIsTakenOverAtOnce(t *testing.T) {
	t.Parallel()
	// A replica tries for only this long to tell the others that its pass has failed. If it was slower,
	// they rightly wait for TakeoverDelay, so the test starts again.
	const announceTimeout = time.Second
	var all []*Fixture
	var nodes []string
	testbed.WaitFor(t, "a pass that fails promptly", func() bool {
		all, nodes = newReplicas(t)
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		var stoppedAt time.Time
		all[0].InjectFault(func(_ *sql.Conn, point string) error {
			if point == "committed" && ctx.Err() == nil { // the target
				stoppedAt = time.Now()
				stop()
			}
			return nil
		})
		if err := all[0].Planning.StepForTest(ctx, time.Now()); err == nil {
			t.Fatal("the pass did not fail")
		}
		return time.Since(stoppedAt) < announceTimeout
	})
	if err := all[1].Planning.StepForTest(t.Context(), time.Now()); err != nil {
		t.Fatal(err)
	}
	wantDeclaredOnce(t, all[1], nodes)
}

func TestSlowReplicaIsSlowToTakeOver(t *testing.T) {
	all, _ := threeReplicas(t)
	slow, start := all[1], time.Now()
	step := func(s *Fixture, after time.Duration) (takeovers int) {
		if err := s.Planning.StepForTest(t.Context(), start.Add(after)); err != nil {
			t.Fatal(err)
		}
		return s.Planning.CountsForTest().Takeovers
	}
	step(all[0], 0) // its own writes make the next pass due after the pause
	slow.Core.Presence.Lag.Queued(slow.Core.Now(), time.Minute)
	step(slow, 0)
	if step(slow, 25*time.Second) != 0 || step(slow, 2*time.Minute) != 1 {
		t.Errorf("a replica that is behind must take over, but late: %+v", slow.Planning.CountsForTest())
	}
}
