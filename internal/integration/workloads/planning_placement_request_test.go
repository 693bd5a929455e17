package workloads_test

import (
	"slices"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestMoveRequestsAndOverduePlacementsAreAudited(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		var parent *api.Blueprint
		for _, id := range []string{"a", "b"} { // the second one must not repeat the event
			b := ChildBlueprint(parent, id, nodes, []string{"p1 reserved"})
			b.Modules[0].Place.Replicas = 1
			b.Nodes[0].Placements[0].Progress = &api.PhaseProgress{Phase: api.PhaseStarting, Overdue: "it has not caught up"}
			parent = s.MustSetTarget(t, b)
		}
		WantCode(t, ErrorOf(s.At(StartTime, Ada).MovePlacement(ctx, "p2", api.MoveRequest{})), api.CodeNotFound)
		WantCode(t, ErrorOf(s.At(StartTime, Ada).RestartPlacement(ctx, "p1", api.RestartRequest{Cancel: true})), api.CodeConflict)
		for _, cancel := range []bool{false, false, true} {
			if _, err := s.At(StartTime, Ada).MovePlacement(ctx, "p1", api.MoveRequest{Cancel: cancel}); err != nil {
				t.Fatal(err)
			}
			if _, b, err := s.Planning.LoadTarget(ctx); err != nil || b.Nodes[0].Placements[0].MoveRequested == cancel || parent.Nodes[0].Placements[0].MoveRequested {
				t.Fatalf("cancel %v: %+v, %v", cancel, b, err)
			}
		}
		var got []string
		for _, e := range Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "placement/p1"})) {
			got = append(got, e.Action)
		}
		if want := []string{"reserved_placement", "overdue", "request_move", "request_move"}; !slices.Equal(got, want) {
			t.Errorf("audit entries %q, want %q", got, want)
		}
	})
}
