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

// clearAddress makes node.address render as nothing, which only a simulated node is allowed.
func clearAddress(n *planner.Node) { n.Address, n.Loopback = "", "127.0.0.1" }

// A node whose declaration would be invalid keeps its previous one and is reported.
// Other nodes proceed, and it catches up once fixed.
func TestInvalidDeclarationOnOneNode(t *testing.T) {
	f := threeNodeFleet(t)
	clearAddress(f.node("n2"))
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
	if !strings.Contains(f.lastReport(), `refused: node n2 does not get share: its declaration would be invalid: resources[3] (file:/srv//1): file.path: "/srv//1" must be a clean path`) {
		t.Errorf("report: %s", f.lastReport())
	}
	f.node("n2").Address = "10.9.9.9"
	f.converge()
	if got := f.where("share"); len(got) != 3 || f.lastReport() != "" {
		t.Errorf("share is on %v; %s", got, f.lastReport())
	}
	clearAddress(f.node("n3"))
	f.want(shareModule("2", `"each_node":true`))
	f.converge()
	for id, version := range map[string]int64{"n1": 2, "n2": 2, "n3": 1} {
		if got := f.on("share", id).Version; got != version {
			t.Errorf("share on %s has version %d", id, got)
		}
	}
	if f.targetNode("n3").Address == "" {
		t.Errorf("n3 lost its address in the blueprint")
	}
}

// Invalid declarations are cached until the relevant input changes.
func TestInvalidDeclarationIsCached(t *testing.T) {
	f := threeNodeFleet(t)
	clearAddress(f.node("n2"))
	f.want(shareModule("1", `"each_node":true`))
	f.converge()
	var p planner.Planner
	pass := func(what string, tries int) {
		t.Helper()
		b, report := p.Plan(f.input())
		again, same := planner.Plan(f.input())
		if reportText(report) != reportText(same) || report.Blueprint != "" || b.ID != again.ID {
			t.Errorf("%s: cached and uncached plans differ:\n%s\n%s", what, reportText(report), reportText(same))
		}
		if got := p.Attempts(); got != tries {
			t.Errorf("%s: %d attempts, want %d", what, got, tries)
		}
	}
	pass("the first pass", 2)
	pass("the second", 1)
	f.node("n3").Disconnected = true
	pass("while a node is disconnected", 1)
	f.node("n1").Labels = map[string]string{"zone": "z"}
	pass("after a label", 2)
	f.node("n2").Address = "10.9.9.9"
	if b, report := p.Plan(f.input()); report.Blueprint == "" || p.Attempts() != 0 {
		t.Errorf("after setting the address: blueprint %q, %d attempts", b.ID, p.Attempts())
	}
}

// A replica is placed on a node where its declaration is valid.
func TestInvalidDeclarationMovesReplica(t *testing.T) {
	f := threeNodeFleet(t)
	clearAddress(f.node("n1"))
	f.want(shareModule("1", `"replicas":2,"minimum":1`))
	f.converge()
	if got := f.where("share"); !slices.Equal(got, []string{"n2", "n3"}) {
		t.Errorf("share is on %v: %s", got, f.lastReport())
	}
	clearAddress(f.add("n4", 0, "rack=r4"))
	f.converge()
	f.node("n2").Policy = api.PolicyGracefulRemove
	f.plan()
	if !strings.Contains(f.lastReport(), "share-1 must leave n2 (its node is being removed) but cannot be moved; 0/4 nodes available") || !strings.Contains(f.lastReport(), "2 where this module renders an invalid declaration") {
		t.Errorf("report: %s", f.lastReport())
	}
}

// A module that is invalid everywhere is not tried on every node and does not block
// other modules.
func TestInvalidDeclarationEverywhere(t *testing.T) {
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
		t.Errorf("web is on %v: %s", got, f.lastReport())
	}
	if got := f.where("bad"); len(got) != 0 || !strings.Contains(f.lastReport(), "module bad version 1 produced an invalid declaration on every node tried") {
		t.Errorf("bad is on %v: %s", got, f.lastReport())
	}
	if kept := strings.Count(f.lastReport(), "does not get bad"); kept > 20 {
		t.Errorf("%d nodes were tried", kept)
	}
}

// Two modules that are valid separately can exceed a node's limits together.
func TestInvalidDeclarationTooManyChecks(t *testing.T) {
	f := newFleet(t)
	f.want(timeModule)
	f.add("n1", resource.MaxChecks/2+1, "")
	f.converge()
	for i, name := range []string{"left", "right"} {
		f.want(fmt.Sprintf(`{"module":"%s","version":1,"place":{"each_disk":true},"ports":{"from":%d000,"to":%d999},"health":{},"resources":[{"file":{"path":"/srv/%s/{{ disk.id }}","content":"x"}}]}`, name, i+2, i+2, name))
		f.plan()
	}
	if len(f.where("left")) != resource.MaxChecks/2+1 || len(f.where("right")) != 0 || !strings.Contains(f.lastReport(), "node n1 does not get right: its declaration would be invalid: checks: more than 1000 entries") {
		t.Errorf("left is on %d disks and right on %d: %s", len(f.where("left")), len(f.where("right")), f.lastReport())
	}
}

// isBlocked reports whether the plan kept the node's previous declaration.
func isBlocked(r api.PlanReport, node string) bool {
	return slices.ContainsFunc(r.Refused, func(l api.PlanLine) bool {
		return l.Node == node && l.Reason == api.PlanDeclarationInvalid
	})
}

func TestVariableWithoutValueBlocksPlacement(t *testing.T) {
	for variable, set := range map[string]func(*planner.Node, string){
		"node.hostname": func(n *planner.Node, v string) { n.Hostname = v },
		"node.address":  func(n *planner.Node, v string) { n.Address = v },
	} {
		f := newFleet(t)
		set(f.add("a", 0, ""), "")
		f.want(`{"module":"motd","version":1,"place":{"each_node":true},
			"resources":[{"file":{"path":"/etc/motd","template":"{{ ` + variable + ` }}"}}]}`)
		if f.converge(); len(f.where("motd")) > 0 || !strings.Contains(f.lastReport(), "missing a value for "+variable) {
			t.Errorf("without %s: placed on %v\n%s", variable, f.where("motd"), f.lastReport())
		}
		set(f.node("a"), "10.0.0.1")
		if f.converge(); len(f.where("motd")) != 1 {
			t.Errorf("with %s: not placed\n%s", variable, f.lastReport())
		}
	}
}
