package workloads_test

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func placementStates(t testing.TB, s *Fixture) map[string]string {
	t.Helper()
	all := map[string]string{}
	for _, p := range Must[[]api.PlacementRecord](t)(api.All(t.Context(), s.Planning.ListPlacements, api.PlacementFilter{State: api.PlacementAny})) {
		all[p.ID] = string(p.State)
	}
	return all
}

// TestSetTarget checks that the target can be set and read back, that placements and moves
// follow it, and that each state change is audited.
func TestSetTarget(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		nodes := TwoNodes(t, s)
		if current, b, err := s.Planning.LoadTarget(ctx); err != nil || b != nil || current.Number != 0 || !current.Planning {
			t.Fatalf("%+v %v %v", current, b, err)
		}
		_, err := s.Planning.LoadBlueprint(ctx, "target")
		WantCode(t, err, api.CodeNotFound)

		a := s.MustSetTarget(t, ChildBlueprint(nil, "a", nodes, []string{"p1 reserved"}))
		b := s.MustSetTarget(t, ChildBlueprint(a, "b", nodes, []string{"p1 placed"}))
		c := s.MustSetTarget(t, ChildBlueprint(b, "c", nodes, []string{"p1 moving"}, []string{"p2 reserved p1"}))
		h := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[1]))
		if want := []api.Move{{ID: "p2", Placement: "p1", From: nodes[0], To: nodes[1], StartedAt: StartTime}}; !cmp.Equal(h.Moves, want) {
			t.Errorf("moves %+v, want %+v", h.Moves, want)
		}
		d := s.MustSetTarget(t, ChildBlueprint(c, "d", nodes, []string{"p1 removed"}, []string{"p2 placed p1"}))
		if got := placementStates(t, s); !cmp.Equal(got, map[string]string{"p1": "removed", "p2": "placed"}) {
			t.Error(got)
		}
		if h := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[1])); len(h.Moves) != 0 {
			t.Errorf("a finished move is still listed: %+v", h.Moves)
		}
		// A placement that is dropped from the blueprint before it has ended, like p3,
		// is marked removed.
		e := s.MustSetTarget(t, ChildBlueprint(d, "e", nodes, []string{"p3 reserved"}, []string{"p2 placed"}))
		s.MustSetTarget(t, ChildBlueprint(e, "f", nodes, nil, []string{"p2 placed"}))
		if got := placementStates(t, s); got["p3"] != "removed" {
			t.Error(got)
		}
		var got []string
		for _, id := range []string{"p1", "p2", "p3"} {
			for _, x := range Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "placement/" + id})) {
				got = append(got, id+" "+x.Action)
			}
		}
		if want := []string{"p1 reserved_placement", "p1 placed_placement", "p1 moving_placement", "p1 removed_placement", "p2 reserved_placement",
			"p2 placed_placement", "p3 reserved_placement", "p3 removed_placement"}; !slices.Equal(got, want) {
			t.Errorf("audit entries %q, want %q", got, want)
		}

		// Read it back with an empty cache, then list.
		s.CachedTarget.Store(nil)
		current, back, err := s.Planning.LoadTarget(ctx)
		if err != nil || current.Number != 6 || current.ID != "f" || back.Nodes[1].Placements[0].Name != "web-p2" {
			t.Fatalf("%+v %+v %v", current, back, err)
		}
		for _, ref := range []string{"a", "1"} {
			got := Must[api.BlueprintDetail](t)(s.Planning.LoadBlueprint(ctx, ref))
			if diff := cmp.Diff(*a, got.Blueprint); diff != "" || got.Number != 1 || got.Target || got.Report.Done[0].Text != "done" || got.CreatedBy != "operator ada" && got.CreatedBy != Ada.String() {
				t.Errorf("%+v\n%s", got, diff)
			}
		}
		_, err = s.Planning.LoadBlueprint(ctx, "77")
		WantCode(t, err, api.CodeNotFound)
		var numbers []int64
		for _, e := range Must[[]api.BlueprintEntry](t)(api.All(ctx, s.Planning.Blueprints, api.BlueprintFilter{Paging: api.Paging{Limit: 4}})) {
			numbers = append(numbers, e.Number)
			if e.Target != (e.ID == "f") || e.Changes != 1 {
				t.Errorf("%+v", e)
			}
		}
		if !slices.Equal(numbers, []int64{6, 5, 4, 3, 2, 1}) {
			t.Errorf("listed %v", numbers)
		}

		// Pruning never deletes the target.
		admin := s.At(StartTime, Ada)
		_, err = admin.PruneBlueprints(ctx, api.BlueprintPrune{Keep: -1})
		WantCode(t, err, api.CodeInvalid)
		for keep, gone := range map[int64]int64{2: 3} {
			if n := Must[api.BlueprintsPruned](t)(admin.PruneBlueprints(ctx, api.BlueprintPrune{Keep: keep})).Deleted; n != gone {
				t.Errorf("%d pruned, want %d", n, gone)
			}
		}
		if n := Must[api.BlueprintsPruned](t)(admin.PruneBlueprints(ctx, api.BlueprintPrune{Keep: 0})).Deleted; n != 2 || Must[api.BlueprintDetail](t)(s.Planning.LoadBlueprint(ctx, "target")).ID != "f" {
			t.Errorf("%d pruned", n)
		}
		CheckStore(t, s)
	})
}

// TestTargetRace checks that exactly one of two sibling blueprints becomes the target,
// and that the other leaves no rows.
func TestTargetRace(t *testing.T) {
	ForEachEngineWithReplicas(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		nodes := TwoNodes(t, s)
		other := s.OtherReplica(t)
		target := s.MustSetTarget(t, ChildBlueprint(nil, "first", nodes))
		rounds := SampleSize(15, 50)
		for round := range rounds {
			var won atomic.Pointer[api.Blueprint]
			errs := RunConcurrently(2, func(i int) error {
				b := ChildBlueprint(target, fmt.Sprintf("%d-%d", round, i), nodes, []string{fmt.Sprintf("p-%d-%d reserved", round, i)})
				_, err := []*Fixture{s, other}[i].Planning.AdvanceTarget(ctx, StartTime, Ada, b, api.PlanReport{}, time.Time{})
				if err == nil && !won.CompareAndSwap(nil, b) {
					err = errors.New("both blueprints became the target")
				}
				return err
			})
			lost := slices.IndexFunc(errs, func(err error) bool { return err != nil })
			if lost < 0 || errs[1-lost] != nil {
				t.Fatalf("round %d: %v", round, errs)
			}
			target = won.Load()
			var p *api.Problem
			if !errors.As(errs[lost], &p) || p.Code != api.CodeConflict || p.State != target.ID {
				t.Fatalf("round %d: the loser got %+v", round, errs[lost])
			}
			if _, b, err := other.Planning.LoadTarget(ctx); err != nil || b.ID != target.ID {
				t.Fatalf("round %d: %v %v", round, b, err)
			}
		}
		if n := len(placementStates(t, s)); n != rounds {
			t.Errorf("%d placements, want %d", n, rounds)
		}
		CheckStore(t, s)
	})
}

// TestSetTargetRejectsStalePlans checks that a blueprint is rejected if its parent is unknown,
// planning is stopped, or a node changed during planning.
func TestSetTargetRejectsStalePlans(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		nodes := TwoNodes(t, s)
		refused := func(b *api.Blueprint, state, reason string) {
			t.Helper()
			_, err := s.Planning.AdvanceTarget(ctx, StartTime, Ada, b, api.PlanReport{}, time.Time{})
			var p *api.Problem
			if !errors.As(err, &p) || p.Code != api.CodeConflict || p.State != state || !strings.Contains(p.Detail, reason) {
				t.Errorf("%v, want state %q and %q", err, state, reason)
			}
		}
		refused(ChildBlueprint(&api.Blueprint{ID: "nobody"}, "x", nodes), "", "the target is none")
		a := s.MustSetTarget(t, ChildBlueprint(nil, "a", nodes, []string{"p1 placed"}, []string{"p2 placed"}))
		refused(ChildBlueprint(nil, "x", nodes), "a", "is based on none, but the target is blueprint 1 (a)")

		_, err := s.At(StartTime, Ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: ""})
		WantCode(t, err, api.CodeInvalid)
		if current := Must[api.BlueprintTarget](t)(s.At(StartTime, Ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: "the auditors are here"})); current.Planning || current.SetBy != Ada.String() || !current.SetAt.Equal(StartTime) {
			t.Errorf("%+v", current)
		}
		refused(ChildBlueprint(a, "x", nodes), "a", "the auditors are here")
		if current := Must[api.BlueprintTarget](t)(s.At(StartTime, Ada).SetPlanning(ctx, api.PlanningChange{Planning: true, Reason: ""})); !current.Planning || current.Reason != "" {
			t.Errorf("%+v", current)
		}

		// Expunging a node ends its placements immediately.
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, nodes[0], api.ExpungeRequest{Confirm: SerialOf(t, s, nodes[0]), Reason: "its board is broken"}))
		refused(ChildBlueprint(a, "x", nodes, []string{"p1 moving"}, []string{"p2 placed"}), "a", "placement web-p1 on node "+nodes[0]+" became lost during planning")
		refused(ChildBlueprint(a, "x", nodes, []string{"p1 placed", "p3 reserved"}, []string{"p2 placed"}), "a", "node "+nodes[0]+" cannot receive")
		b := s.MustSetTarget(t, ChildBlueprint(a, "b", nodes, []string{"p1 lost"}, []string{"p2 placed"}))
		if n := CountAuditEntries(t, s, "placement/p1", "lost_placement"); n != 1 {
			t.Errorf("%d lost_placement entries, want 1", n)
		}
		// An ended placement may be restored, but not on an expunged node.
		c := s.MustSetTarget(t, ChildBlueprint(b, "c", nodes, nil, []string{"p2 removed"}))
		refused(ChildBlueprint(c, "x", nodes, []string{"p1 reserved"}), "c", "node "+nodes[0]+" cannot receive")
		s.MustSetTarget(t, ChildBlueprint(c, "d", nodes, nil, []string{"p2 reserved"}))
		if got := placementStates(t, s); !cmp.Equal(got, map[string]string{"p1": "lost", "p2": "reserved"}) {
			t.Error(got)
		}
		CheckStore(t, s)
	})
}

// TestMoveEndsWithPlacement checks that a move ends with its new placement, including when the
// destination node is expunged.
func TestMoveEndsWithPlacement(t *testing.T) {
	for _, c := range []struct{ to, outcome string }{{"placed", "done"}, {"removed", "cancelled"}, {"lost", "failed"}, {"", "failed"}} {
		t.Run(c.to, func(t *testing.T) {
			s := NewFixture(t, SQLiteURL(t))
			nodes := TwoNodes(t, s)
			a := s.MustSetTarget(t, ChildBlueprint(nil, "a", nodes, []string{"p1 placed"}))
			b := s.MustSetTarget(t, ChildBlueprint(a, "b", nodes, []string{"p1 moving"}, []string{"p2 reserved p1"}))
			if c.to != "" {
				s.MustSetTarget(t, ChildBlueprint(b, "c", nodes, []string{"p1 placed"}, []string{"p2 " + c.to}))
			} else {
				Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(t.Context(), StartTime, Ada, nodes[1], api.ExpungeRequest{Confirm: SerialOf(t, s, nodes[1]), Reason: "its board is broken"}))
			}
			var outcome string
			if err := s.ReadPool().QueryRow("SELECT outcome FROM moves WHERE move_id = 'p2' AND ended_at > 0").Scan(&outcome); err != nil || outcome != c.outcome {
				t.Errorf("%q %v, want %q", outcome, err, c.outcome)
			}
		})
	}
}

// TestUnchangedPlacementsCostNoStatements checks that unchanged placements cost no statements.
func TestUnchangedPlacementsCostNoStatements(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	nodes := TwoNodes(t, s)
	many := make([]string, 2000)
	for i := range many {
		many[i] = fmt.Sprintf("p%05d placed", i)
	}
	a := s.MustSetTarget(t, ChildBlueprint(nil, "a", nodes, many))
	b := ChildBlueprint(a, "b", nodes, slices.Clone(many), []string{"q placed"})
	statements := 0
	s.InjectFault(func(*sql.Conn, string) error { statements++; return nil })
	s.MustSetTarget(t, b)
	if s.InjectFault(nil); statements > 25 {
		t.Errorf("one new placement beside %d takes %d statements", len(many), statements)
	}
}

// TestPlacementChangesAreBatched checks that adding, changing and removing placements takes a few
// statements per hundred, so that 10,000 stay fast over a network.
func TestPlacementChangesAreBatched(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		nodes := TwoNodes(t, s)
		const n = 1111
		statements := 0
		var last *api.Blueprint
		set := func(id, state string, replaced bool) {
			t.Helper()
			lists := make([][]string, 2)
			for i := range n {
				line := fmt.Sprintf("p%05d %s", i, state)
				if replaced {
					lists[1] = append(lists[1], fmt.Sprintf("r%05d reserved p%05d", i, i))
				}
				lists[0] = append(lists[0], line)
			}
			b := ChildBlueprint(last, id, nodes, lists...)
			statements = 0
			s.InjectFault(func(*sql.Conn, string) error { statements++; return nil })
			last = s.MustSetTarget(t, b)
			if s.InjectFault(nil); statements > 2*n/10 {
				t.Errorf("%s: %d changes take %d statements", id, n, statements)
			}
		}
		set("come", "reserved", false)
		set("place", "placed", false)
		set("move", "moving", true)
		set("cancel the move", "placed", false)
		count := map[string]int{}
		for _, p := range allPlacements(t, s) {
			count[string(p.State)]++
		}
		if count["placed"] != n || count["removed"] != n || len(count) != 2 {
			t.Errorf("placements %v", count)
		}
		var moves int
		if err := s.ReadPool().QueryRow("SELECT count(*) FROM moves WHERE outcome = 'cancelled'").Scan(&moves); err != nil || moves != n {
			t.Errorf("%d moves were canceled, want %d: %v", moves, n, err)
		}
		CheckStore(t, s)
	})
}

// allPlacements returns all placements, including ended ones.
func allPlacements(t testing.TB, s *Fixture) (all []api.PlacementRecord) {
	t.Helper()
	return Must[[]api.PlacementRecord](t)(api.All(t.Context(), s.Planning.ListPlacements, api.PlacementFilter{State: api.PlacementAny}))
}

// TestOldBlueprintsArePruned checks that the oldest blueprints are pruned automatically.
func TestOldBlueprintsArePruned(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	nodes := TwoNodes(t, s)
	b := s.MustSetTarget(t, ChildBlueprint(s.MustSetTarget(t, ChildBlueprint(nil, "a", nodes)), "b", nodes))
	ExecSQL(t, s, "UPDATE blueprints SET number = 1999 WHERE number = 2")
	ExecSQL(t, s, "UPDATE blueprint_target SET number = 1999")
	s.MustSetTarget(t, ChildBlueprint(b, "c", nodes))
	var left []string
	for _, e := range Must[[]api.BlueprintEntry](t)(api.All(t.Context(), s.Planning.Blueprints, api.BlueprintFilter{})) {
		left = append(left, e.ID)
	}
	if !slices.Equal(left, []string{"c", "b"}) {
		t.Errorf("remaining blueprints: %q", left)
	}
}

// TestLastChange checks that the latest change to a subject is found in an older
// blueprint.
func TestLastChange(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		nodes := TwoNodes(t, s)
		var parent *api.Blueprint
		for i, l := range []api.PlanLine{{Node: nodes[0], Placement: "p1", Text: "one"}, {Node: nodes[0], Disk: "d1", Text: "two"}, {Node: nodes[1], Text: "three"}} {
			b := ChildBlueprint(parent, fmt.Sprint("b", i), nodes)
			Must[api.BlueprintEntry](t)(s.Planning.AdvanceTarget(ctx, StartTime, Ada, b, api.PlanReport{Done: []api.PlanLine{{Text: "unrelated line"}, l}}, time.Time{}))
			parent = b
		}
		for _, c := range []struct {
			kind   api.Subject
			id     string
			number int64
			text   string
		}{{api.SubjectNode, nodes[0], 2, "two"}, {api.SubjectNode, nodes[1], 3, "three"}, {api.SubjectPlacement, "p1", 1, "one"}, {api.SubjectDisk, "d1", 2, "two"}} {
			got := Must[*api.ExplainedChange](t)(s.Planning.LastChange(ctx, c.kind, c.id))
			if got == nil || got.Number != c.number || len(got.Lines) != 1 || got.Lines[0].Text != c.text || got.By != Ada.String() || got.Reason != "a test" || !got.At.Equal(StartTime) {
				t.Errorf("%s %s: %+v, want %q of %d", c.kind, c.id, got, c.text, c.number)
			}
		}
		if got := Must[*api.ExplainedChange](t)(s.Planning.LastChange(ctx, api.SubjectDisk, "d2")); got != nil {
			t.Errorf("%+v", got)
		}
	})
}
