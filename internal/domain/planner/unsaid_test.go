package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/planner"
)

const addressModule = `{"module":"share","version":VERSION,"place":{PLACE},"moves":"surge","resources":[{"file":{"path":"/srv/{{ node.address }}/VERSION","content":"x"}}]}`

func shareModule(version, place string) string {
	if !strings.Contains(place, "replicas") {
		place += `},"moves":"restart"`
		return strings.NewReplacer("VERSION", version, `PLACE},"moves":"surge"`, place).Replace(addressModule)
	}
	return strings.NewReplacer("VERSION", version, "PLACE", place).Replace(addressModule)
}

// A node whose declaration would not be valid keeps what it had, and says so; the
// others go on, and so does it once it is.
func TestUnsaidOnOneNode(t *testing.T) {
	f := three(t)
	f.node("n2").Address = ""
	f.converge()
	f.want(shareModule("1", `"each_node":true`))
	f.want(oneModule)
	f.converge()
	if got := f.where("share"); !slices.Equal(got, []string{"n1", "n3"}) {
		t.Errorf("share is on %v", got)
	}
	if got := f.where("one"); len(got) != 1 {
		t.Errorf("one is on %v", got)
	}
	if !strings.Contains(f.said(), `refused: node n2 is not told of share, for that would not be valid: resource 4 (file:/srv//1): file.path: "/srv//1" must be a plain path`) {
		t.Errorf("it says %s", f.said())
	}
	f.node("n2").Address = "10.9.9.9"
	f.converge()
	if got := f.where("share"); len(got) != 3 || f.said() != "" {
		t.Errorf("share is on %v; %s", got, f.said())
	}
	f.node("n3").Address = ""
	f.want(shareModule("2", `"each_node":true`))
	f.converge()
	for id, version := range map[string]int64{"n1": 2, "n2": 2, "n3": 1} {
		if got := f.on("share", id).Version; got != version {
			t.Errorf("share on %s has version %d", id, got)
		}
	}
	if f.share("n3").Address == "" {
		t.Errorf("n3 is told that it has no address")
	}
}

// What could not be said is known in the next pass, until what it follows from is
// otherwise.
func TestUnsaidIsKnown(t *testing.T) {
	f := three(t)
	f.node("n2").Address = ""
	f.want(shareModule("1", `"each_node":true`))
	f.converge()
	var p planner.Planner
	pass := func(what string, tries int) {
		t.Helper()
		b, report := p.Plan(f.input())
		again, same := planner.Plan(f.input())
		if reportText(report) != reportText(same) || report.Blueprint != "" || b.ID != again.ID {
			t.Errorf("%s: it is planned otherwise than by one who knows nothing:\n%s\n%s", what, reportText(report), reportText(same))
		}
		if got := p.Tries(); got != tries {
			t.Errorf("%s: all was planned %d times, want %d", what, got, tries)
		}
	}
	pass("the first pass", 2)
	pass("the second", 1)
	f.node("n3").Away = true
	pass("while a host is away", 1)
	f.node("n1").Labels = map[string]string{"zone": "z"}
	pass("after a label", 2)
	f.node("n2").Address = "10.9.9.9"
	if b, report := p.Plan(f.input()); report.Blueprint == "" || p.Tries() != 0 {
		t.Errorf("it has an address, and the blueprint is %q after %d tries", b.ID, p.Tries())
	}
}

// A replica goes where it can be said.
func TestUnsaidReplicaGoesElsewhere(t *testing.T) {
	f := three(t)
	f.node("n1").Address = ""
	f.want(shareModule("1", `"replicas":2,"minimum":1`))
	f.converge()
	if got := f.where("share"); !slices.Equal(got, []string{"n2", "n3"}) {
		t.Errorf("share is on %v: %s", got, f.said())
	}
	f.add("n4", 0, "rack=r4").Address = ""
	f.converge()
	f.node("n2").Policy = api.PolicyGracefulRemove
	f.plan()
	if !strings.Contains(f.said(), "share-1 stays on n2, though its node is being removed, for no node can take it: of 4 nodes") || !strings.Contains(f.said(), "2 where it would not be valid") {
		t.Errorf("it says %s", f.said())
	}
}

// What is wrong wherever it comes is not tried on one node after the other, and
// keeps nothing else from happening.
func TestUnsaidEverywhere(t *testing.T) {
	f := newFleet(t)
	f.want(timeModule)
	for i := range 40 {
		f.add(fmt.Sprintf("n%02d", i), 0, "")
	}
	f.converge()
	f.want(`{"module":"bad","version":1,"place":{"replicas":3},"resources":[{"file":{"path":"/srv/{{ disk.id }}/x","content":"x"}}]}`)
	f.want(webModule)
	f.converge()
	if got := f.where("web"); len(got) != 3 {
		t.Errorf("web is on %v: %s", got, f.said())
	}
	if got := f.where("bad"); len(got) != 0 || !strings.Contains(f.said(), "module bad version 1: on each node that was tried, what the node would be told is not valid") {
		t.Errorf("bad is on %v: %s", got, f.said())
	}
	if kept := strings.Count(f.said(), "is not told of bad"); kept > 20 {
		t.Errorf("%d nodes were tried", kept)
	}
}

// Two modules that are each small enough can be too much for one node.
func TestUnsaidTooMany(t *testing.T) {
	f := newFleet(t)
	f.want(timeModule)
	f.add("n1", resource.MaxChecks/2+1, "")
	f.converge()
	for i, name := range []string{"left", "right"} {
		f.want(fmt.Sprintf(`{"module":"%s","version":1,"place":{"each_disk":true},"ports":{"from":%d000,"to":%d999},"health":{},"resources":[{"file":{"path":"/srv/%s/{{ disk.id }}","content":"x"}}]}`, name, i+2, i+2, name))
		f.plan()
	}
	if len(f.where("left")) != resource.MaxChecks/2+1 || len(f.where("right")) != 0 || !strings.Contains(f.said(), "node n1 is not told of right, for that would not be valid: checks: there are more than 1000") {
		t.Errorf("left is on %d disks and right on %d: %s", len(f.where("left")), len(f.where("right")), f.said())
	}
}

// frees tells whether a node that one plan could tell nothing new is told by the next:
// what the others took meanwhile may make its own share another, and a valid one.
func frees(first, next api.PlanReport) bool {
	return slices.ContainsFunc(next.Done, func(l api.PlanLine) bool { return kept(first, l.Node) && !kept(next, l.Node) })
}

// kept tells whether a plan could tell a node nothing new.
func kept(r api.PlanReport, node string) bool {
	return slices.ContainsFunc(r.Refused, func(l api.PlanLine) bool {
		return l.Node == node && strings.Contains(l.Text, "keeps what it was told, for")
	})
}
