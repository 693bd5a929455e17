package control_test

import (
	"context"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A command may be delivered to a poll whose agent has just died.
func TestMissedCommandIsRedelivered(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	h := p.newAgent(1)
	hasUpdate := func(missed bool) bool {
		q, err := p.c.Delivery.BeginPoll(p.Context(), api.Caller{NodeID: h.node}, api.LinkPoll{Capability: api.Capability, Missed: missed})
		p.ok(err)
		defer q.End()
		_, hasUpdate, err := q.Check(p.Context())
		p.ok(err)
		return hasUpdate
	}
	if hasUpdate(true) {
		p.Error("the poll has an update although no command was missed")
	}
	p.ok(h.c.LinkProfile(p.Context(), api.Profile{Profile: []byte("{}")}))
	_, err := p.admin.SendCommand(p.Context(), h.node, api.CommandRekey)
	p.ok(err)
	if d, err := p.admin.Node(p.Context(), h.node); err != nil || len(d.Commands) != 1 || d.Commands[0].DeliveredAt != nil {
		p.Fatalf("want one undelivered command, got %+v, %v", d.Commands, err)
	}
	if got := []bool{hasUpdate(false), hasUpdate(false), hasUpdate(true)}; !slices.Equal(got, []bool{true, false, true}) {
		p.Errorf("updates on the first, repeated and missed poll = %v", got)
	}
}

// Without a retry delay the agent would wait half a minute, although a restart takes
// only a second.
func TestCanceledPollReturnsRetryDelay(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	h := p.newAgent(1)
	s := p.c.As(api.Caller{NodeID: h.node})
	ended, cancel := context.WithCancel(p.Context())
	cancel()
	if a, err := s.LinkNext(ended, api.LinkPoll{Capability: api.Capability}); err != nil || a.NextSeconds < 1 || a.NextSeconds > 3 {
		p.Errorf("%+v, %v", a, err)
	}
}

func TestRevertIsReportedAndRetriable(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		p.declare(h.node, "a")
		p.declare(h.node, "b")
		// The report of the revert itself was never delivered.
		for _, o := range []resource.Outcome{resource.OutcomeOK, resource.OutcomeChanged} {
			p.ok(h.c.LinkReport(p.Context(), resource.Report{Generation: 2, Reverts: []resource.Revert{{Part: resource.OwnPart, Generation: 2}}, Trigger: "timer", Started: p.clock(), Finished: p.clock(), Version: "1", Outcome: o}))
		}
		x, err := p.admin.Explain(p.Context(), api.SubjectNode, h.node)
		if err != nil || !strings.Contains(strings.Join(x.Status, "\n"), "reverted the change to its own resources") {
			p.Errorf("%q, %v", x.Status, err)
		}
		all, err := api.All(p.Context(), p.admin.Audit, api.AuditFilter{Subject: "node/" + h.node})
		p.ok(err)
		if all = slices.DeleteFunc(all, func(e api.AuditEntry) bool { return e.Action != "reverted" }); len(all) != 1 {
			p.Errorf("want one reverted entry, got %+v", all)
		}
		for range 2 {
			if d := p.declare(h.node, "b"); d.Generation != 3 {
				p.Errorf("generation after redeclaring = %d, want 3", d.Generation)
			}
		}
	})
}

// No periodic save runs in this test.
func TestFirstConnectionIsSavedAtOnce(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		_, err := p.admin.SendCommand(p.Context(), h.node, api.CommandRekey)
		p.wantProblem(err, api.CodeConflict)
		_, err = h.c.LinkNext(p.Context(), api.LinkPoll{Capability: api.Capability, Busy: true})
		p.ok(err)
		_, err = p.admin.SendCommand(p.Context(), h.node, api.CommandRekey)
		p.ok(err)
	})
}
