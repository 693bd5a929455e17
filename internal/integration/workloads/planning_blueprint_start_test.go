package workloads_test

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/recovery"
)

// A blueprint that starts a second copy of a singleton is refused, whoever produced it.
func TestTargetStartsNoSecondCopy(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		first := ChildBlueprint(nil, "b1", nodes, []string{"p1 placed"})
		first.Modules[0].Place.Replicas = 1
		s.MustSetTarget(t, first)
		moved := ChildBlueprint(first, "b2", nodes, []string{"p1 removed"}, []string{"p2 reserved"})
		moved.Modules = first.Modules
		WantErrorText(t, ErrorOf(s.Planning.AdvanceTarget(ctx, StartTime, Ada, moved, api.PlanReport{}, time.Time{})), "starts web-p2, which must not run twice")

		moved.Nodes[0].Placements[0].RunState = api.RunGone
		s.MustSetTarget(t, moved)
	})
}

func TestTargetStartsNothingThatUncheckedNodesMayRun(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		Must[bool](t)(s.Recovery.EnterRecovery(ctx, StartTime, Ada, recovery.Evidence{Cause: "a test"}))
		b := ChildBlueprint(nil, "b1", nodes, []string{"p1 reserved"})
		b.Modules[0].Place.Replicas = 1
		b.Modules[0].Resources = []resource.Resource{{Service: &resource.Service{Name: "web"}}}
		WantErrorText(t, ErrorOf(s.Planning.AdvanceTarget(ctx, StartTime, Ada, b, api.PlanReport{}, time.Time{})), "since the database was restored")
	})
}

// An accepted node gets no declaration that starts a singleton until the node that the singleton
// moved to after the backup has reported that it stopped. No planner runs here to hold it back.
func TestAcceptedNodeWaitsForTheOtherCopy(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		b := ChildBlueprint(nil, "b1", nodes, []string{"p1 placed"})
		b.Modules[0].Place.Replicas = 1
		b.Modules[0].Resources = []resource.Resource{{Service: &resource.Service{Name: "web"}}}
		s.MustSetTarget(t, b)
		check := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range nodes {
			check(s.Planning.PublishDeclaration(ctx, StartTime, api.SystemCaller, n, b.ID, motdDeclaration(t, 1, "one")))
		}
		Must[bool](t)(s.Recovery.EnterRecovery(ctx, StartTime, Ada, recovery.Evidence{Cause: "a test"}))
		isHeld := func(i int) bool {
			return Must[delivery.Hold](t)(s.Delivery.CheckHold(ctx, StartTime, api.Caller{NodeID: nodes[i]}, api.LinkPoll{CurrentGeneration: 7}, true)).Held
		}
		for i, has := range []resource.Declaration{{}, {Resources: b.Modules[0].Resources}} {
			isHeld(i)
			check(s.At(StartTime, api.Caller{NodeID: nodes[i]}).SetLinkDigests(ctx, api.DeclarationDigests{Digests: has.Digests()}))
		}
		check(s.Delivery.AcceptHolds(ctx, StartTime, Ada, api.AcceptRollbackRequest{Nodes: nodes}))
		if isHeld(1) || !isHeld(0) {
			t.Fatal("only the node that has the singleton must be released at first")
		}
		for _, outcome := range []resource.Outcome{resource.OutcomeFailed, resource.OutcomeChanged} {
			r := resource.Report{Generation: 8, Outcome: outcome, Lines: []resource.Line{{Ref: "service:web.service", Outcome: outcome}}}
			check(s.At(StartTime, api.Caller{NodeID: nodes[1]}).LinkReport(ctx, r))
			if held, want := isHeld(0), outcome == resource.OutcomeFailed; held != want {
				t.Errorf("after its removal was reported as %s: held %v, want %v", outcome, held, want)
			}
		}
	})
}
