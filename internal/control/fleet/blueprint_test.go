package fleet

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/module"
)

// twoNodes enrolls two nodes and returns their sorted IDs.
func twoNodes(t testing.TB, s *Fleet) (ids []string) {
	t.Helper()
	setUpSite(t, s)
	for i := 1; i <= 2; i++ {
		setUpNode(t, s, machineNo(i), startTime)
		ids = append(ids, must[api.Registration](t)(s.Registration.Registration(t.Context(), machineNo(i).uuid)).NodeID)
	}
	slices.Sort(ids)
	return ids
}

// childBlueprint returns a child blueprint of parent. Each list gives one node's placements as
// "ID STATE", or "ID STATE REPLACED" for a replacement.
func childBlueprint(parent *api.Blueprint, id string, nodes []string, on ...[]string) *api.Blueprint {
	b := &api.Blueprint{ID: id, CreatedAt: startTime, Reason: "a test", Modules: []module.Module{{Name: "web", Version: 1}}}
	if parent != nil {
		b.Parent = parent.ID
	}
	for i, n := range nodes {
		bn := api.BlueprintNode{ID: n, State: api.NodeInService, Generation: 1, IDCounter: 9}
		if i < len(on) {
			for _, spec := range on[i] {
				words := append(strings.Fields(spec), "")
				bn.Placements = append(bn.Placements, api.BlueprintPlacement{
					Placement: api.Placement{ID: words[0], Module: "web", Kind: api.PlacementService, State: api.PlacementState(words[1])},
					Name:      "web-" + words[0], Version: 1, Since: 1, Replaces: words[2]})
			}
		}
		b.Nodes = append(b.Nodes, bn)
	}
	return b
}

func (s *Fleet) mustSetTarget(t testing.TB, b *api.Blueprint) *api.Blueprint {
	t.Helper()
	must[api.BlueprintEntry](t)(s.Planning.AdvanceTarget(t.Context(), startTime, ada, b, api.PlanReport{Blueprint: b.ID, Done: []api.PlanLine{{Text: "done"}}}))
	return b
}

func placementStates(t testing.TB, s *Fleet) map[string]string {
	t.Helper()
	all := map[string]string{}
	for _, p := range must[[]api.PlacementRecord](t)(api.All(t.Context(), s.Planning.ListPlacements, api.PlacementFilter{State: api.PlacementAny})) {
		all[p.ID] = string(p.State)
	}
	return all
}

// TestSetTarget checks that the target can be set and read back, that placements and moves
// follow it, and that each state change is audited.
func TestSetTarget(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		nodes := twoNodes(t, s)
		if current, b, err := s.Planning.LoadTarget(ctx); err != nil || b != nil || current.Number != 0 || !current.Planning {
			t.Fatalf("%+v %v %v", current, b, err)
		}
		_, err := s.Planning.LoadBlueprint(ctx, "target")
		wantCode(t, err, api.CodeNotFound)

		a := s.mustSetTarget(t, childBlueprint(nil, "a", nodes, []string{"p1 reserved"}))
		b := s.mustSetTarget(t, childBlueprint(a, "b", nodes, []string{"p1 placed"}))
		c := s.mustSetTarget(t, childBlueprint(b, "c", nodes, []string{"p1 moving"}, []string{"p2 reserved p1"}))
		h := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[1]))
		if want := []api.Move{{ID: "p2", Placement: "p1", From: nodes[0], To: nodes[1], StartedAt: startTime}}; !cmp.Equal(h.Moves, want) {
			t.Errorf("moves %+v, want %+v", h.Moves, want)
		}
		d := s.mustSetTarget(t, childBlueprint(c, "d", nodes, []string{"p1 removed"}, []string{"p2 placed p1"}))
		if got := placementStates(t, s); !cmp.Equal(got, map[string]string{"p1": "removed", "p2": "placed"}) {
			t.Error(got)
		}
		if h := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[1])); len(h.Moves) != 0 {
			t.Errorf("a finished move is still listed: %+v", h.Moves)
		}
		// A placement that is dropped from the blueprint before it has ended, like p3,
		// is marked removed.
		e := s.mustSetTarget(t, childBlueprint(d, "e", nodes, []string{"p3 reserved"}, []string{"p2 placed"}))
		s.mustSetTarget(t, childBlueprint(e, "f", nodes, nil, []string{"p2 placed"}))
		if got := placementStates(t, s); got["p3"] != "removed" {
			t.Error(got)
		}
		var got []string
		for _, id := range []string{"p1", "p2", "p3"} {
			for _, x := range must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "placement/" + id})) {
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
			got := must[api.BlueprintDetail](t)(s.Planning.LoadBlueprint(ctx, ref))
			if diff := cmp.Diff(*a, got.Blueprint); diff != "" || got.Number != 1 || got.Target || got.Report.Done[0].Text != "done" || got.CreatedBy != "operator ada" && got.CreatedBy != ada.String() {
				t.Errorf("%+v\n%s", got, diff)
			}
		}
		_, err = s.Planning.LoadBlueprint(ctx, "77")
		wantCode(t, err, api.CodeNotFound)
		var numbers []int64
		for _, e := range must[[]api.BlueprintEntry](t)(api.All(ctx, s.Planning.Blueprints, api.BlueprintFilter{Paging: api.Paging{Limit: 4}})) {
			numbers = append(numbers, e.Number)
			if e.Target != (e.ID == "f") || e.Changes != 1 {
				t.Errorf("%+v", e)
			}
		}
		if !slices.Equal(numbers, []int64{6, 5, 4, 3, 2, 1}) {
			t.Errorf("listed %v", numbers)
		}

		// Pruning never deletes the target.
		_, err = s.Planning.PruneBlueprints(ctx, startTime, ada, -1)
		wantCode(t, err, api.CodeInvalid)
		for keep, gone := range map[int64]int64{2: 3} {
			if n := must[int64](t)(s.Planning.PruneBlueprints(ctx, startTime, ada, keep)); n != gone {
				t.Errorf("%d pruned, want %d", n, gone)
			}
		}
		if n := must[int64](t)(s.Planning.PruneBlueprints(ctx, startTime, ada, 0)); n != 2 || must[api.BlueprintDetail](t)(s.Planning.LoadBlueprint(ctx, "target")).ID != "f" {
			t.Errorf("%d pruned", n)
		}
		checkStore(t, s)
	})
}

// TestTargetRace checks that exactly one of two sibling blueprints becomes the target,
// and that the other leaves no rows.
func TestTargetRace(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		nodes := twoNodes(t, s)
		other := s // only PostgreSQL supports several processes
		if s.Shared() {
			other = openFleet(t, s.DataSource())
		}
		target := s.mustSetTarget(t, childBlueprint(nil, "first", nodes))
		rounds := sampleSize(15, 50)
		for round := range rounds {
			var won atomic.Pointer[api.Blueprint]
			errs := runConcurrently(2, func(i int) error {
				b := childBlueprint(target, fmt.Sprintf("%d-%d", round, i), nodes, []string{fmt.Sprintf("p-%d-%d reserved", round, i)})
				_, err := []*Fleet{s, other}[i].Planning.AdvanceTarget(ctx, startTime, ada, b, api.PlanReport{})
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
		checkStore(t, s)
	})
}

// TestSetTargetRejectsStalePlans checks that a blueprint is rejected if its parent is unknown,
// planning is stopped, or a node changed during planning.
func TestSetTargetRejectsStalePlans(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		nodes := twoNodes(t, s)
		refused := func(b *api.Blueprint, state, reason string) {
			t.Helper()
			_, err := s.Planning.AdvanceTarget(ctx, startTime, ada, b, api.PlanReport{})
			var p *api.Problem
			if !errors.As(err, &p) || p.Code != api.CodeConflict || p.State != state || !strings.Contains(p.Detail, reason) {
				t.Errorf("%v, want state %q and %q", err, state, reason)
			}
		}
		refused(childBlueprint(&api.Blueprint{ID: "nobody"}, "x", nodes), "", "the target is none")
		a := s.mustSetTarget(t, childBlueprint(nil, "a", nodes, []string{"p1 placed"}, []string{"p2 placed"}))
		refused(childBlueprint(nil, "x", nodes), "a", "is based on none, but the target is blueprint 1 (a)")

		_, err := s.At(startTime, ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: ""})
		wantCode(t, err, api.CodeInvalid)
		if current := must[api.BlueprintTarget](t)(s.At(startTime, ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: "the auditors are here"})); current.Planning || current.SetBy != ada.String() || !current.SetAt.Equal(startTime) {
			t.Errorf("%+v", current)
		}
		refused(childBlueprint(a, "x", nodes), "a", "the auditors are here")
		if current := must[api.BlueprintTarget](t)(s.At(startTime, ada).SetPlanning(ctx, api.PlanningChange{Planning: true, Reason: ""})); !current.Planning || current.Reason != "" {
			t.Errorf("%+v", current)
		}

		// Expunging a node ends its placements immediately.
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, nodes[0], api.ExpungeRequest{Confirm: serialOf(t, s, nodes[0]), Reason: "its board is broken"}))
		refused(childBlueprint(a, "x", nodes, []string{"p1 moving"}, []string{"p2 placed"}), "a", "placement web-p1 on node "+nodes[0]+" became lost during planning")
		refused(childBlueprint(a, "x", nodes, []string{"p1 placed", "p3 reserved"}, []string{"p2 placed"}), "a", "node "+nodes[0]+" cannot receive")
		b := s.mustSetTarget(t, childBlueprint(a, "b", nodes, []string{"p1 lost"}, []string{"p2 placed"}))
		if n := countAuditEntries(t, s, "placement/p1", "lost_placement"); n != 1 {
			t.Errorf("%d lost_placement entries, want 1", n)
		}
		// An ended placement may be restored, but not on an expunged node.
		c := s.mustSetTarget(t, childBlueprint(b, "c", nodes, nil, []string{"p2 removed"}))
		refused(childBlueprint(c, "x", nodes, []string{"p1 reserved"}), "c", "node "+nodes[0]+" cannot receive")
		s.mustSetTarget(t, childBlueprint(c, "d", nodes, nil, []string{"p2 reserved"}))
		if got := placementStates(t, s); !cmp.Equal(got, map[string]string{"p1": "lost", "p2": "reserved"}) {
			t.Error(got)
		}
		checkStore(t, s)
	})
}

func serialOf(t testing.TB, s *Fleet, node string) string {
	t.Helper()
	return must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), node)).Serial
}

// TestMoveEndsWithPlacement checks that a move ends with its new placement, including when the
// destination node is expunged.
func TestMoveEndsWithPlacement(t *testing.T) {
	for _, c := range []struct{ to, outcome string }{{"placed", "done"}, {"removed", "cancelled"}, {"lost", "failed"}, {"", "failed"}} {
		t.Run(c.to, func(t *testing.T) {
			s := openFleet(t, sqliteURL(t))
			nodes := twoNodes(t, s)
			a := s.mustSetTarget(t, childBlueprint(nil, "a", nodes, []string{"p1 placed"}))
			b := s.mustSetTarget(t, childBlueprint(a, "b", nodes, []string{"p1 moving"}, []string{"p2 reserved p1"}))
			if c.to != "" {
				s.mustSetTarget(t, childBlueprint(b, "c", nodes, []string{"p1 placed"}, []string{"p2 " + c.to}))
			} else {
				must[api.NodeDetail](t)(s.Nodes.SaveExpunge(t.Context(), startTime, ada, nodes[1], api.ExpungeRequest{Confirm: serialOf(t, s, nodes[1]), Reason: "its board is broken"}))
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
	s := openFleet(t, sqliteURL(t))
	nodes := twoNodes(t, s)
	many := make([]string, 2000)
	for i := range many {
		many[i] = fmt.Sprintf("p%05d placed", i)
	}
	a := s.mustSetTarget(t, childBlueprint(nil, "a", nodes, many))
	b := childBlueprint(a, "b", nodes, slices.Clone(many), []string{"q placed"})
	statements := 0
	s.InjectFault(func(*sql.Conn, string) error { statements++; return nil })
	s.mustSetTarget(t, b)
	if s.InjectFault(nil); statements > 25 {
		t.Errorf("one new placement beside %d takes %d statements", len(many), statements)
	}
}

// TestPlacementChangesAreBatched checks that adding, changing and removing placements takes a few
// statements per hundred, so that 10,000 stay fast over a network.
func TestPlacementChangesAreBatched(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		nodes := twoNodes(t, s)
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
			b := childBlueprint(last, id, nodes, lists...)
			statements = 0
			s.InjectFault(func(*sql.Conn, string) error { statements++; return nil })
			last = s.mustSetTarget(t, b)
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
		checkStore(t, s)
	})
}

// allPlacements returns all placements, including ended ones.
func allPlacements(t testing.TB, s *Fleet) (all []api.PlacementRecord) {
	t.Helper()
	return must[[]api.PlacementRecord](t)(api.All(t.Context(), s.Planning.ListPlacements, api.PlacementFilter{State: api.PlacementAny}))
}

// TestOldBlueprintsArePruned checks that the oldest blueprints are pruned automatically.
func TestOldBlueprintsArePruned(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	nodes := twoNodes(t, s)
	b := s.mustSetTarget(t, childBlueprint(s.mustSetTarget(t, childBlueprint(nil, "a", nodes)), "b", nodes))
	execSQL(t, s, "UPDATE blueprints SET number = 1999 WHERE number = 2")
	execSQL(t, s, "UPDATE blueprint_target SET number = 1999")
	s.mustSetTarget(t, childBlueprint(b, "c", nodes))
	var left []string
	for _, e := range must[[]api.BlueprintEntry](t)(api.All(t.Context(), s.Planning.Blueprints, api.BlueprintFilter{})) {
		left = append(left, e.ID)
	}
	if !slices.Equal(left, []string{"c", "b"}) {
		t.Errorf("remaining blueprints: %q", left)
	}
}

// TestLastChange checks that the latest change to a subject is found in an older
// blueprint.
func TestLastChange(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		nodes := twoNodes(t, s)
		var parent *api.Blueprint
		for i, l := range []api.PlanLine{{Node: nodes[0], Placement: "p1", Text: "one"}, {Node: nodes[0], Disk: "d1", Text: "two"}, {Node: nodes[1], Text: "three"}} {
			b := childBlueprint(parent, fmt.Sprint("b", i), nodes)
			must[api.BlueprintEntry](t)(s.Planning.AdvanceTarget(ctx, startTime, ada, b, api.PlanReport{Done: []api.PlanLine{{Text: "unrelated line"}, l}}))
			parent = b
		}
		for _, c := range []struct {
			kind   api.Subject
			id     string
			number int64
			text   string
		}{{api.SubjectNode, nodes[0], 2, "two"}, {api.SubjectNode, nodes[1], 3, "three"}, {api.SubjectPlacement, "p1", 1, "one"}, {api.SubjectDisk, "d1", 2, "two"}} {
			got := must[*api.ExplainedChange](t)(s.Planning.LastChange(ctx, c.kind, c.id))
			if got == nil || got.Number != c.number || len(got.Lines) != 1 || got.Lines[0].Text != c.text || got.By != ada.String() || got.Reason != "a test" || !got.At.Equal(startTime) {
				t.Errorf("%s %s: %+v, want %q of %d", c.kind, c.id, got, c.text, c.number)
			}
		}
		if got := must[*api.ExplainedChange](t)(s.Planning.LastChange(ctx, api.SubjectDisk, "d2")); got != nil {
			t.Errorf("%+v", got)
		}
	})
}
