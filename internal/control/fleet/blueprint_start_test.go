package fleet

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/recovery"
)

// A blueprint that starts a second copy of a singleton is refused, whoever produced it.
func TestTargetStartsNoSecondCopy(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		first := childBlueprint(nil, "b1", nodes, []string{"p1 placed"})
		first.Modules[0].Place.Replicas = 1
		s.mustSetTarget(t, first)
		moved := childBlueprint(first, "b2", nodes, []string{"p1 removed"}, []string{"p2 reserved"})
		moved.Modules = first.Modules
		wantErrorText(t, errorOf(s.Planning.AdvanceTarget(ctx, startTime, ada, moved, api.PlanReport{})), "starts web-p2, which must not run twice")

		moved.Nodes[0].Placements[0].Ready = true
		s.mustSetTarget(t, moved)
	})
}

func TestTargetStartsNothingThatUncheckedNodesMayRun(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		must[bool](t)(s.Recovery.EnterRecovery(ctx, startTime, ada, recovery.Evidence{Cause: "a test"}))
		b := childBlueprint(nil, "b1", nodes, []string{"p1 reserved"})
		b.Modules[0].Place.Replicas = 1
		b.Modules[0].Resources = []resource.Resource{{Service: &resource.Service{Name: "web"}}}
		wantErrorText(t, errorOf(s.Planning.AdvanceTarget(ctx, startTime, ada, b, api.PlanReport{})), "since the database was restored")
	})
}

// An accepted node gets no declaration that starts a singleton until the node that the singleton
// moved to after the backup has reported that it stopped. No planner runs here to hold it back.
func TestAcceptedNodeWaitsForTheOtherCopy(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		b := childBlueprint(nil, "b1", nodes, []string{"p1 placed"})
		b.Modules[0].Place.Replicas = 1
		b.Modules[0].Resources = []resource.Resource{{Service: &resource.Service{Name: "web"}}}
		s.mustSetTarget(t, b)
		check := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range nodes {
			check(s.Planning.PublishDeclaration(ctx, startTime, api.SystemCaller, n, b.ID, motdDeclaration(t, 1, "one")))
		}
		must[bool](t)(s.Recovery.EnterRecovery(ctx, startTime, ada, recovery.Evidence{Cause: "a test"}))
		isHeld := func(i int) bool {
			return must[delivery.Hold](t)(s.Delivery.CheckHold(ctx, startTime, api.Caller{NodeID: nodes[i]}, 7, true)).Held
		}
		for i, has := range []resource.Declaration{{}, {Resources: b.Modules[0].Resources}} {
			isHeld(i)
			check(s.At(startTime, api.Caller{NodeID: nodes[i]}).SetLinkDigests(ctx, api.DeclarationDigests{Digests: has.Digests()}))
		}
		check(s.Delivery.AcceptHolds(ctx, startTime, ada, nodes))
		if isHeld(1) || !isHeld(0) {
			t.Fatal("only the node that has the singleton must be released at first")
		}
		for _, outcome := range []resource.Outcome{resource.OutcomeFailed, resource.OutcomeChanged} {
			r := resource.Report{Generation: 8, Outcome: outcome, Lines: []resource.Line{{Ref: "service:web.service", Outcome: outcome}}}
			check(s.Delivery.SaveReport(ctx, startTime, api.Caller{NodeID: nodes[1]}, r))
			if held, want := isHeld(0), outcome == resource.OutcomeFailed; held != want {
				t.Errorf("after its removal was reported as %s: held %v, want %v", outcome, held, want)
			}
		}
	})
}
