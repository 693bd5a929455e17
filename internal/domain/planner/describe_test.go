package planner_test

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/planner"
)

// expectProgress compares the progress of the app's rollout on each node.
func (f *fleet) expectProgress(want string) api.RolloutDetail {
	f.t.Helper()
	d := planner.DescribeRollout(f.input(), *f.appRollout())
	slices.SortFunc(d.Placements, func(a, b api.RolloutPlacement) int { return strings.Compare(a.NodeID, b.NodeID) })
	var got []string
	for _, p := range d.Placements {
		got = append(got, string(p.Progress))
	}
	if strings.Join(got, " ") != want {
		f.t.Fatalf("progress is %+v, want %s", d.Placements, want)
	}
	return d
}

func TestDescribeRollout(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	first := f.expectProgress("verified verified verified").Rollout
	f.node("n3").Disconnected = true
	f.want(appModule(2, "b", eachNode))
	f.plan()
	if d := f.expectProgress("starting pending deferred"); !slices.ContainsFunc(d.Waits, func(l api.PlanLine) bool { return strings.Contains(l.Text, "canary") }) {
		t.Errorf("the waits do not mention the canary: %+v", d.Waits)
	}
	f.advance(time.Second)
	f.expectProgress("verifying pending deferred")
	f.converge()
	f.expectProgress("verified verified deferred")
	f.breakApp("n2")
	f.deploy()
	if d := f.expectProgress("verified unhealthy deferred"); !strings.Contains(d.Placements[1].Reason, "it crashed") {
		t.Errorf("no reason: %+v", d.Placements[1])
	}
	if d := planner.DescribeRollout(f.input(), first); len(d.Placements) > 0 {
		t.Errorf("an earlier rollout shows the current placements: %+v", d)
	}
}

func TestDescribeUnrecorded(t *testing.T) {
	f := appFleet(t, 2, "a", eachNode)
	if _, found := planner.DescribeUnrecorded(f.input(), "app"); found {
		t.Error("a module with a rollout is unrecorded")
	}
	f.target.Rollouts = nil
	if d, found := planner.DescribeUnrecorded(f.input(), "app"); !found || d.State != api.RolloutCompleted || d.To.Version != 1 || len(d.Placements) != 2 {
		t.Errorf("%+v, %v", d, found)
	}
	f.want(appModule(2, "b", eachNode))
	if d, found := planner.DescribeUnrecorded(f.input(), "app"); found {
		t.Errorf("a version that has not been rolled out is reported as %+v", d)
	}
}

func TestDescribeBudget(t *testing.T) {
	f := appFleet(t, 4, "a", `"place":{"each_node":true,"minimum":2}`+stopsOnDrain)
	f.budget = api.Budget{MaxUnavailable: "50%", Domain: "rack"}
	f.node("n1").Policy, f.node("n3").Policy = api.PolicyQuiesce, api.PolicyQuiesce
	f.converge()
	s := planner.DescribeBudget(f.input())
	if len(s.Unavailable) != 1 || s.Unavailable[0].ID != "n1" || s.Unavailable[0].Domain != "r0" || s.Limit != 2 ||
		!reflect.DeepEqual(s.Modules, []api.ModuleAvailability{{Module: "app", Available: 3, Minimum: 2}}) {
		t.Errorf("%+v", s)
	}
}

func TestCompletedRolloutCountsDeferredPlacements(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	f.node("n3").Disconnected = true
	f.want(appModule(2, "b", eachNode))
	f.converge()
	f.expectRollout(api.RolloutCompleted)
	f.node("n3").Disconnected = false
	f.converge()
	if r := f.appRollout(); r.State != api.RolloutCompleted || r.Total != 3 || r.Started != 3 || r.Verified != 3 || len(r.Deferred) > 0 {
		t.Errorf("after the node returned: %+v", r)
	}
}

func TestDescribeOwnConflicts(t *testing.T) {
	f := appFleet(t, 2, "a", eachNode)
	f.node("n1").Own = []resource.Resource{{File: &resource.File{Path: "/etc/other"}}}
	f.node("n2").Own = []resource.Resource{{File: &resource.File{Path: "/etc/app", Content: "mine"}}}
	if got := planner.DescribeOwnConflicts(f.input()); len(got) != 1 || got[0].Node != "n2" || !strings.Contains(got[0].Text, "does not get its own file:/etc/app") {
		t.Errorf("got %+v", got)
	}
}

func TestIgnoredEmptyValueIsReported(t *testing.T) {
	f := appFleet(t, 2, "{{ values.tls }} {{ values.flags }}", eachNode+`,"values":{"tls":"on","flags":""}`)
	f.node("n1").Values = map[string]string{"tls": "off", "flags": "", "other": ""}
	f.node("n2").Values = map[string]string{"tls": ""}
	got := planner.DescribeOwnConflicts(f.input())
	if len(got) != 1 {
		t.Fatalf("got %+v, want one line", got)
	}
	if got[0].Node != "n2" || !strings.Contains(got[0].Text, "values.tls is empty") {
		t.Errorf("got %+v", got[0])
	}
}

func TestReplicaThatLosesItsLabelIsListedUntilItHasLeft(t *testing.T) {
	f := newFleet(t)
	for _, id := range []string{"a", "b"} {
		f.add(id, 0, "")
	}
	f.node("a").Labels = map[string]string{"role": "web"}
	f.want(fileModule("m", 1, "place: {replicas: 1, where: {role: web}}", "/etc/m"))
	f.converge()
	check := func(when string, want ...api.RolloutState) {
		t.Helper()
		var got []api.RolloutState
		for _, r := range planner.RolloutsOfInputs(f.input(), api.RolloutFilter{Inputs: "node.labels.role", Nodes: "a"}) {
			got = append(got, r.State)
		}
		if !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got the states %q, want %q", when, got, want)
		}
	}
	check("before the change")
	f.node("a").Labels = nil
	check("without another node", api.RolloutStalled)
	f.node("b").Labels = map[string]string{"role": "web"}
	check("with another node", api.RolloutProgressing)
	f.converge()
	check("after the move")
}
