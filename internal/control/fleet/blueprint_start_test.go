package fleet

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/recovery"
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
		wantErrorText(t, errorOf(s.SetTarget(ctx, startTime, ada, moved, api.PlanReport{})), "starts web-p2, which must not run twice")

		moved.Nodes[0].Placements[0].Ready = true
		s.mustSetTarget(t, moved)
	})
}

func TestTargetStartsNothingThatUncheckedNodesMayRun(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		must[bool](t)(s.EnterRecovery(ctx, startTime, ada, recovery.Evidence{Cause: "a test"}))
		b := childBlueprint(nil, "b1", nodes, []string{"p1 reserved"})
		b.Modules[0].Place.Replicas = 1
		b.Modules[0].Resources = []resource.Resource{{Service: &resource.Service{Name: "web"}}}
		wantErrorText(t, errorOf(s.SetTarget(ctx, startTime, ada, b, api.PlanReport{})), "since the database was restored")
	})
}
