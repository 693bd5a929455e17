package control

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/presence"
)

// An evidenceFixture is one node and two replicas that share a database and a clock.
type evidenceFixture struct {
	*testing.T
	*testClock
	a, b *Control
	node api.Caller
}

func newEvidenceFixture(t *testing.T) *evidenceFixture {
	t.Parallel()
	f := &evidenceFixture{T: t, testClock: &testClock{start: time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)}}
	a, err := Open(t.Context(), Config{Dir: migratedDir(t), Now: f.now})
	f.ok(err)
	t.Cleanup(func() { a.Close() })
	f.a, f.b = a, &Control{Cfg: a.cfg, Now: a.Now, Store: a.Store, Opened: a.Opened, Presence: &presence.Tracker{Nodes: map[string]*presence.NodePresence{}}}
	f.node = api.Caller{NodeID: enrollNode(t, a)}
	return f
}

func (f *evidenceFixture) ok(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

// poll begins a poll a second after the previous step.
func (f *evidenceFixture) poll(c *Control, p api.LinkPoll) *delivery.Poll {
	f.Helper()
	f.advance(time.Second)
	q, err := c.Delivery.BeginPoll(f.Context(), f.node, p)
	f.ok(err)
	f.asksForProbe(q)
	return q
}

func (f *evidenceFixture) asksForProbe(q *delivery.Poll) bool {
	f.Helper()
	a, hasUpdate, err := q.Check(f.Context())
	f.ok(err)
	return a.Probe && hasUpdate
}

// expect checks what both replicas know about the node.
func (f *evidenceFixture) expect(when string, linked bool, age time.Duration) {
	f.Helper()
	for i, c := range []*Control{f.a, f.b} {
		n, err := c.Nodes.LoadNode(f.Context(), f.node.NodeID)
		f.ok(err)
		c.Core.Presence.FillLink(f.now(), &n.Node)
		if got := planning.EvidenceAge(n.Link, f.now()); n.Link.Linked != linked || got != age {
			f.Errorf("%s, replica %d: linked %v, age %v; want %v, %v", when, i, n.Link.Linked, got, linked, age)
		}
	}
}

func (f *evidenceFixture) wantProbe() bool {
	f.a.Planning.SetReport(api.PlanReport{Probes: []string{f.node.NodeID}})
	return f.a.Planning.RequestProbes()
}

func TestProbeGivesEvidence(t *testing.T) {
	f := newEvidenceFixture(t)
	q := f.poll(f.a, api.LinkPoll{Capability: api.Capability})
	f.ok(f.a.Delivery.SaveLinks(t.Context()))
	f.expect("before a probe", true, planning.NoEvidence)
	q.End()

	if !f.wantProbe() || f.wantProbe() {
		t.Error("want exactly one request per interval")
	}
	q, err := f.a.Delivery.BeginPoll(f.Context(), f.node, api.LinkPoll{Capability: api.Capability})
	f.ok(err)
	if !f.asksForProbe(q) || f.asksForProbe(q) {
		t.Error("want the request made between polls to be delivered once")
	}
	q.End()

	changed := f.a.Store.Changed()
	f.poll(f.a, api.LinkPoll{Capability: api.Capability, Probed: true})
	<-changed // wakes the planner
	f.advance(3 * time.Second)
	f.expect("after a probe", true, 3*time.Second)
	f.advance(-time.Minute)
	f.expect("after the clock was set back", true, planning.NoEvidence)
}

func TestBrokenPollDisconnects(t *testing.T) {
	f := newEvidenceFixture(t)
	f.poll(f.a, api.LinkPoll{Capability: api.Capability, Probed: true}).End()
	closed, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() { // the connection closes once the poll waits
		for w := f.a.Watcher; closed.Err() == nil; time.Sleep(time.Millisecond) {
			w.Mu.Lock()
			if len(w.Waiting[f.node.NodeID]) > 0 {
				cancel()
			}
			w.Mu.Unlock()
		}
	}()
	_, err := f.a.As(f.node).LinkNext(closed, api.LinkPoll{Capability: api.Capability})
	f.ok(err)
	f.expect("after the poll broke", true, planning.NoEvidence)
	f.advance(presence.BrokenLinkGrace)
	f.expect("without another poll", false, planning.NoEvidence)

	f.poll(f.b, api.LinkPoll{Capability: api.Capability, Busy: true}).End()
	f.ok(f.b.Delivery.SaveLinks(t.Context()))
	f.advance(api.LinkBusyInterval)
	f.expect("during a long apply", true, planning.NoEvidence)
}

// A replica may notice late that a poll broke, when the agent is already polling another.
func TestAbandonedPollDoesNotDisconnect(t *testing.T) {
	f := newEvidenceFixture(t)
	abandoned := f.poll(f.a, api.LinkPoll{Capability: api.Capability})
	f.poll(f.b, api.LinkPoll{Capability: api.Capability, Missed: true})
	f.advance(time.Second)
	f.ok(abandoned.MarkBroken(t.Context()))
	abandoned.End()
	f.ok(f.a.Delivery.SaveLinks(t.Context()))
	f.advance(time.Second)
	f.ok(f.b.Delivery.SaveLinks(t.Context()))
	f.advance(2 * presence.BrokenLinkGrace)
	f.expect("while polling the other replica", true, planning.NoEvidence)
}

func TestNextPlan(t *testing.T) {
	f := newEvidenceFixture(t)
	for _, c := range []struct {
		report api.PlanReport
		wait   time.Duration
		due    bool
	}{
		{api.PlanReport{}, 0, false},
		{api.PlanReport{RetryAt: f.now().Add(7 * time.Second)}, 7 * time.Second, true},
		{api.PlanReport{RetryAt: f.now().Add(-time.Second), Probes: []string{"n"}}, 0, true},
		{api.PlanReport{RetryAt: f.now().Add(time.Hour), Probes: []string{"n"}}, planning.EvidenceInterval, true},
		{api.PlanReport{Probes: []string{"n"}}, planning.EvidenceInterval, true},
	} {
		f.a.Planning.SetReport(c.report)
		if wait, due := f.a.Planning.NextPlan(); wait != c.wait || due != c.due {
			t.Errorf("%+v: got %v, %v; want %v, %v", c.report, wait, due, c.wait, c.due)
		}
	}
}
