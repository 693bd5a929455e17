package workloads_test

import (
	"context"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
)

// A command may be delivered to a poll whose agent has just died.
func TestMissedCommandIsRedelivered(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	h := p.NewAgent(1)
	hasUpdate := func(missed bool) bool {
		q, err := p.Control.Delivery.BeginPoll(p.Context(), api.Caller{NodeID: h.Node}, api.LinkPoll{Capability: api.Capability, Missed: missed})
		p.OK(err)
		defer q.End()
		_, hasUpdate, err := q.Check(p.Context())
		p.OK(err)
		return hasUpdate
	}
	if hasUpdate(true) {
		p.Error("the poll has an update although no command was missed")
	}
	p.OK(h.Client.LinkProfile(p.Context(), api.Profile{Profile: []byte("{}")}))
	_, err := p.Admin.SendCommand(p.Context(), h.Node, api.CommandRekey)
	p.OK(err)
	if d, err := p.Admin.Node(p.Context(), h.Node); err != nil || len(d.Commands) != 1 || d.Commands[0].DeliveredAt != nil {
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
	p := NewServer(t, "")
	h := p.NewAgent(1)
	s := p.Control.As(api.Caller{NodeID: h.Node})
	ended, cancel := context.WithCancel(p.Context())
	cancel()
	if a, err := s.LinkNext(ended, api.LinkPoll{Capability: api.Capability}); err != nil || a.NextSeconds < 1 || a.NextSeconds > 3 {
		p.Errorf("%+v, %v", a, err)
	}
}

func TestRevertIsReportedAndRetriable(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		p.Declare(h.Node, "a")
		p.Declare(h.Node, "b")
		// The report of the revert itself was never delivered.
		for _, o := range []resource.Outcome{resource.OutcomeOK, resource.OutcomeChanged} {
			p.OK(h.Client.LinkReport(p.Context(), resource.Report{Generation: 2, Reverts: []resource.Revert{{Part: resource.OwnPart, Generation: 2}}, Trigger: "timer", Started: p.Clock(), Finished: p.Clock(), Version: "1", Outcome: o}))
		}
		x, err := p.Admin.Explain(p.Context(), api.SubjectNode, h.Node)
		if err != nil || !strings.Contains(strings.Join(x.Status, "\n"), "reverted the change to its own resources") {
			p.Errorf("%q, %v", x.Status, err)
		}
		all, err := api.All(p.Context(), p.Admin.Audit, api.AuditFilter{Subject: "node/" + h.Node})
		p.OK(err)
		if all = slices.DeleteFunc(all, func(e api.AuditEntry) bool { return e.Action != "reverted" }); len(all) != 1 {
			p.Errorf("want one reverted entry, got %+v", all)
		}
		for range 2 {
			if d := p.Declare(h.Node, "b"); d.Generation != 3 {
				p.Errorf("generation after redeclaring = %d, want 3", d.Generation)
			}
		}
	})
}

// No periodic save runs in this test.
func TestFirstConnectionIsSavedAtOnce(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		_, err := p.Admin.SendCommand(p.Context(), h.Node, api.CommandRekey)
		p.WantProblem(err, api.CodeConflict)
		_, err = h.Client.LinkNext(p.Context(), api.LinkPoll{Capability: api.Capability, Busy: true})
		p.OK(err)
		_, err = p.Admin.SendCommand(p.Context(), h.Node, api.CommandRekey)
		p.OK(err)
	})
}
