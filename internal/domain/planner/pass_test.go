package planner_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// dependencyFleet returns a fleet of one node, on which the app has just been updated to a version
// without its dependency, the library. That is no longer desired.
func dependencyFleet(t *testing.T) *fleet {
	f := newFleet(t)
	f.add("n1", 0, "")
	f.want(`{"module":"library","version":1,` + eachNode + `,"resources":[{"service":{"name":"library"}}]}`)
	f.want(appModule(1, "a", eachNode+`,"after":["library"]`))
	f.converge()
	f.want(appModule(2, "b", eachNode))
	f.unwant("library")
	f.plan()
	f.expectVersions("2")
	f.deploy()
	return f
}

func TestPlanRepeatsUntilStable(t *testing.T) {
	f := dependencyFleet(t)
	in := f.input()
	f.plan()
	for _, text := range []string{"app-n1 on n1 is up", "library-n1 on n1 is removed"} {
		if count := strings.Count(f.lastReport(), text); count != 1 {
			t.Errorf("the report has %q %d times:\n%s", text, count, f.lastReport())
		}
	}
	if strings.Contains(f.lastReport(), "is not removed yet") {
		t.Errorf("the report has a wait that is over:\n%s", f.lastReport())
	}
	if f.target.ID != in.ID || f.report.Blueprint != in.ID {
		t.Errorf("the blueprint is %s and its report says %s, want %s", f.target.ID, f.report.Blueprint, in.ID)
	}
	if f.target.Parent != in.Parent.ID || f.report.Parent != in.Parent.ID {
		t.Errorf("the parent is %s and the report says %s, want %s", f.target.Parent, f.report.Parent, in.Parent.ID)
	}
}

func TestNextPlanContinuesFromLimit(t *testing.T) {
	f := dependencyFleet(t)
	b, report := planner.PlanWithin(f.input(), 1)
	f.target, f.report, f.made = &b, report, f.made+1
	f.expectReport("the plan ends at its limit of passes")
	f.plan()
	f.expectReport("library-n1 on n1 is removed")
}

// The control plane makes the earlier version the desired one only when it stores the rollback.
func TestRollbackIsStoredBeforeItIsFollowed(t *testing.T) {
	f := dependencyFleet(t)
	f.breakApp("n1")
	f.advance(time.Hour)
	f.expectRollout(api.RolloutRolledBack)
	if p := f.on("library", "n1"); p == nil || !p.Declared() {
		t.Errorf("the version that returns has lost its dependency:\n%s", f.lastReport())
	}
}

func TestLossIsStoredBeforePlacementIsDropped(t *testing.T) {
	f := wikiFleet(t, `place: {pinned: [a]}`)
	id := f.on("wiki", "a").ID
	f.unwant("wiki")
	f.converge()
	f.node("a").Policy = api.PolicyExpunged
	in := f.input()
	in.Cleaned[id] = true // too early, so that a second pass drops it
	b, _ := planner.Plan(in)
	if lost := blueprint.DataGivenUp(in.Parent, &b); len(lost) > 0 {
		t.Errorf("the plan gives up the data of %s", api.ListData(lost))
	}
	if p := findPlacement(&b, id); p == nil || p.State != api.PlacementLost {
		t.Errorf("the placement is %+v, want it lost", p)
	}
}
