package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// confirm makes a change as an operator does who accepts the data that it abandons.
func (f *fleet) confirm(change func()) []blueprint.Abandonment {
	before := f.input()
	for i := range before.Nodes {
		before.Nodes[i].Disks = slices.Clone(before.Nodes[i].Disks)
	}
	change()
	all := planner.ReviewChange(before, f.input()).Abandoned
	f.abandon(all)
	return all
}

// release gives up the data of a module that r selects, and returns the number of placements.
func (f *fleet) release(name string, r api.ReleaseDataRequest) int {
	all := planner.Releasable(f.input(), name, r)
	f.abandon(all)
	return len(all)
}

func (f *fleet) abandon(all []blueprint.Abandonment) {
	if len(all) > 0 {
		f.made++
		b, _ := blueprint.Abandon(f.target, fmt.Sprintf("b%d", f.made), f.now, all)
		f.target = &b
	}
}

func (f *fleet) leftBehind() []api.PlacementData { return planner.Health(f.input()).LeftBehind }

const wikiMount = "{source: store, target: /data}"

func wikiModule(version int, fields, mounts string) string {
	return fmt.Sprintf(`{module: wiki, version: %d, %s, resources: [{container: {name: wiki, image: "wiki:%[1]d", mounts: [%[3]s]}}]}`,
		version, fields, mounts)
}

// wikiFleet returns nodes a, b and c, on which a module with a volume and no check has converged.
func wikiFleet(t *testing.T, fields string) *fleet {
	f := newFleet(t)
	for _, id := range []string{"a", "b", "c"} {
		f.add(id, 1, "role=wiki")
		f.disk(id + "d1").Labels = labelsOf("class=fast")
	}
	f.want(wikiModule(1, fields, wikiMount))
	f.converge()
	return f
}

// Each way to make a placement leave keeps it, and starts no empty one beside it, until an operator
// names the data.
func TestDataNeedsEvidenceOrAnOperator(t *testing.T) {
	const one = "place: {replicas: 1, where: {role: wiki}}"
	unlabel := func(f *fleet) { f.node("a").Labels = nil }
	remove := func(f *fleet) { f.node("a").Policy = api.PolicyGracefulRemove }
	removeDisk := func(f *fleet) { f.disk("ad1").Policy = api.DiskPolicyGracefulRemove }
	update := func(fields string) func(*fleet) { return func(f *fleet) { f.want(wikiModule(2, fields, wikiMount)) } }
	for _, c := range []struct {
		name, fields string
		change       func(*fleet)
		leaves       string
		hasImpact    bool
	}{
		{"relabel", one, unlabel, "a", true},
		{"relabel with surge", one + ", moves: surge", unlabel, "a", true},
		{"relabel with restart", one + ", moves: restart", unlabel, "a", true},
		{"relabel one of two", "place: {replicas: 2, where: {role: wiki}}", unlabel, "a", true},
		{"relabel each node", "place: {each_node: true, where: {role: wiki}}", unlabel, "a", true},
		{"relabel disk", "place: {each_disk: true, where_disk: {class: fast}}", func(f *fleet) { f.disk("ad1").Labels = nil }, "a", true},
		{"pin elsewhere", "place: {pinned: [a]}", update("place: {pinned: [b]}"), "a", true},
		{"scale down", "place: {replicas: 3}", update("place: {replicas: 2}"), "c", true},
		{"remove node", one, remove, "a", false},
		{"force removal", one, func(f *fleet) { remove(f); f.node("a").Forced = true }, "a", false},
		{"remove node of each", "place: {each_node: true}", remove, "a", false},
		{"remove disk", one + ", asks: {durable_mib: 1}", removeDisk, "a", false},
		{"remove disk of each", "place: {each_disk: true}", removeDisk, "a", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := wikiFleet(t, c.fields)
			was, id := f.where("wiki"), f.on("wiki", c.leaves).ID
			c.change(f)
			f.converge()
			needs := slices.ContainsFunc(f.report.Waits, func(l api.PlanLine) bool {
				return l.Attention == api.AttentionDataWaiting && l.Command == "muster module release "+id
			})
			if !slices.Equal(f.where("wiki"), was) || !needs {
				t.Fatalf("it runs on %v, and ran on %v:\n%s", f.where("wiki"), was, f.lastReport())
			}
			if n := f.release("wiki", api.ReleaseDataRequest{Placement: id}); n != 1 {
				t.Fatalf("released %d placements", n)
			}
			if f.converge(); slices.Contains(f.where("wiki"), c.leaves) {
				t.Errorf("it stays although it was released:\n%s", f.lastReport())
			}
			if !c.hasImpact {
				return
			}
			f = wikiFleet(t, c.fields)
			named := f.confirm(func() { c.change(f) })
			f.converge()
			if left := f.leftBehind(); len(named) != 1 || len(left) != 1 || left[0].Node != c.leaves || named[0].Placement != left[0].Placement {
				t.Errorf("named %v, and left %v:\n%s", named, left, f.lastReport())
			}
		})
	}
}

func TestDataStaysInPlace(t *testing.T) {
	const surge = "place: {replicas: 1}, moves: surge"
	f := wikiFleet(t, surge)
	id := f.on("wiki", "a").ID
	f.node("a").Policy = api.PolicyQuiesce
	f.converge()
	f.node("a").Policy = api.PolicyInService
	f.want(wikiModule(2, surge, wikiMount))
	f.converge()
	if pl := f.on("wiki", "a"); pl == nil || pl.ID != id || pl.Version != 2 || len(f.where("wiki")) != 1 {
		t.Fatalf("after a drain and an update it runs on %v:\n%s", f.where("wiki"), f.lastReport())
	}
	if f.release("wiki", api.ReleaseDataRequest{Placement: id}) != 0 {
		t.Error("a placement that need not leave was released")
	}
}

func TestVersionThatDropsData(t *testing.T) {
	const place = "place: {replicas: 1}, moves: surge"
	for _, mounts := range []string{"", "{source: other, target: /data}", "{source: store, target: /data, disposable: true}"} {
		f := wikiFleet(t, place)
		f.want(wikiModule(2, place, mounts))
		if f.converge(); f.on("wiki", "a").Version != 1 || len(f.where("wiki")) != 1 || !strings.Contains(f.lastReport(), "drops (mount store)") {
			t.Errorf("%s without consent:\n%s", mounts, f.lastReport())
		}
		f.confirm(func() { f.want(wikiModule(3, place, mounts)) })
		if f.converge(); len(f.where("wiki")) != 1 || f.on("wiki", f.where("wiki")[0]).Version != 3 {
			t.Errorf("%s with consent:\n%s", mounts, f.lastReport())
		}
	}
}

// A placement keeps the path of its data when a variable in it changes, until an operator names the data.
func TestVariableThatMovesData(t *testing.T) {
	for variable, set := range map[string]func(*planner.Node, string){
		"node.labels.dir": func(n *planner.Node, v string) { n.Labels = labelsOf("dir=" + v) },
		"values.dir":      func(n *planner.Node, v string) { n.Values = map[string]string{"dir": v} },
		"node.hostname":   func(n *planner.Node, v string) { n.Hostname = v },
	} {
		t.Run(variable, func(t *testing.T) {
			f := newFleet(t)
			set(f.add("a", 0, ""), "one")
			mount := `{source: "/srv/{{ ` + variable + ` }}", target: /data}`
			f.want(wikiModule(1, "place: {replicas: 1}, values: {dir: d}", mount))
			expect := func(dir string, waits bool) {
				t.Helper()
				f.converge()
				got := f.on("wiki", "a")
				if got.Inputs[variable] != dir || got.AbandonedPath || strings.Contains(f.lastReport(), api.ReleaseCommand(got.ID)) != waits {
					t.Fatalf("it has %+v, want %s:\n%s", got, dir, f.lastReport())
				}
			}
			expect("one", false)
			set(f.node("a"), "two")
			expect("one", true)
			f.want(wikiModule(2, "place: {replicas: 1}, values: {dir: d}", mount))
			expect("one", true)
			f.node("a").Policy = api.PolicyQuiesce
			f.converge()
			f.node("a").Policy = api.PolicyInService
			expect("one", true)

			next := *f.target
			next.Nodes = slices.Clone(next.Nodes)
			next.Nodes[0].Placements = slices.Clone(next.Nodes[0].Placements)
			next.Nodes[0].Placements[0].Inputs = map[string]string{variable: "two"}
			if len(blueprint.DataGivenUp(f.target, &next)) != 1 {
				t.Error("the check of a new target missed the new path")
			}

			f.release("wiki", api.ReleaseDataRequest{Placement: f.on("wiki", "a").ID})
			expect("two", false)
			f.confirm(func() { set(f.node("a"), "three") })
			expect("three", false)

			if variable != "node.hostname" { // its rollout is gone
				got := planner.InputRollbackBlocker(f.input(), *planner.ChooseRollout(f.target, "wiki"))
				if want := "would leave its data behind"; !strings.Contains(got, want) {
					t.Errorf("the obstacle to an undo is %q, want one with %q", got, want)
				}
			}
		})
	}
}

// A decision ends with the change that it was made for.
func TestAbandonmentLapses(t *testing.T) {
	f := wikiFleet(t, "place: {replicas: 3, where: {role: wiki}}")
	f.confirm(func() { f.node("a").Labels = nil })
	f.converge() // no node can take a replacement
	f.node("a").Labels = labelsOf("role=wiki")
	f.add("d", 0, "role=wiki")
	f.converge()
	f.node("a").Policy = api.PolicyGracefulRemove
	if f.converge(); !slices.Equal(f.where("wiki"), []string{"a", "b", "c"}) {
		t.Errorf("it runs on %v:\n%s", f.where("wiki"), f.lastReport())
	}
}

func TestLeftBehindData(t *testing.T) {
	const place = "place: {replicas: 1, where: {role: wiki}}"
	f := wikiFleet(t, place)
	f.node("c").Labels = nil
	f.confirm(func() { f.node("a").Labels = nil })
	f.converge()
	f.confirm(func() { f.node("a").Labels, f.node("b").Labels = labelsOf("role=wiki"), nil })
	if f.converge(); !slices.Equal(f.where("wiki"), []string{"b"}) || !strings.Contains(f.lastReport(), "left behind") {
		t.Fatalf("it returned to stale data on %v:\n%s", f.where("wiki"), f.lastReport())
	}
	f.release("wiki", api.ReleaseDataRequest{})
	if f.converge(); !slices.Equal(f.where("wiki"), []string{"a"}) {
		t.Fatalf("it runs on %v:\n%s", f.where("wiki"), f.lastReport())
	}

	f.unwant("wiki")
	f.converge()
	f.node("a").Policy, f.node("b").Policy = api.PolicyGracefulRemove, api.PolicyGracefulRemove
	f.converge()
	if left := f.leftBehind(); len(left) != 1 || !left[0].Retained || f.node("a").State == api.NodeDecommissioned || f.node("b").State != api.NodeDecommissioned {
		t.Fatalf("only the removed module's data must block a removal; left %v:\n%s", left, f.lastReport())
	}
	f.release("wiki", api.ReleaseDataRequest{Node: "a"})
	if f.converge(); len(f.leftBehind()) != 0 || f.node("a").State != api.NodeDecommissioned {
		t.Errorf("left %v:\n%s", f.leftBehind(), f.lastReport())
	}
}

// A replica that fails after a drain, and again with a new version, still has the data that it wrote before.
func TestReplicaThatFailsAfterDrainKeepsItsData(t *testing.T) {
	const text = `{module: wiki, version: %d, place: {replicas: 1}, health: {port: 80}, rollout: {auto_rollback: false}, resources: [
		{file: {path: /etc/first, template: "{{ placement.first }}"}}, {container: {name: wiki, image: "wiki:%[1]d", mounts: [` + wikiMount + `]}}]}`
	f := newFleet(t)
	f.add("a", 0, "")
	f.want(fmt.Sprintf(text, 1))
	f.converge()
	f.setPolicy("a", api.PolicyQuiesce)
	f.converge()
	f.hosts["a"].unhealthy[f.target.Nodes[0].Placements[0].ID] = "it crashed"
	f.setPolicy("a", api.PolicyInService)
	f.converge()
	f.advance(time.Hour)
	f.want(fmt.Sprintf(text, 2))
	f.converge()
	if pl := f.on("wiki", "a"); pl.Version != 2 || pl.State != api.PlacementReserved {
		t.Fatalf("the replica should have version 2, and not be up: %+v", pl)
	}

	f.unwant("wiki")
	f.converge()
	if left := f.leftBehind(); len(left) != 1 || !left[0].Retained {
		t.Errorf("left %v, want the replica's data retained:\n%s", left, f.lastReport())
	}
}

// The check of a new target notices what a planner without the gate would produce.
func TestDataGivenUp(t *testing.T) {
	f := wikiFleet(t, "place: {replicas: 2}")
	for name, change := range map[string]func(*api.BlueprintNode){
		"removed":        func(n *api.BlueprintNode) { n.Placements[0].State = api.PlacementRemoved },
		"dropped":        func(n *api.BlueprintNode) { n.Placements = nil },
		"abandoned":      func(n *api.BlueprintNode) { n.Placements[0].Abandoned = true },
		"another disk":   func(n *api.BlueprintNode) { n.Placements[0].Disk = "ad1" },
		"decommissioned": func(n *api.BlueprintNode) { n.State = api.NodeDecommissioned },
	} {
		next := *f.target
		next.Nodes = slices.Clone(next.Nodes)
		next.Nodes[0].Placements = slices.Clone(next.Nodes[0].Placements)
		change(&next.Nodes[0])
		if lost := blueprint.DataGivenUp(f.target, &next); len(lost) != 1 || lost[0].Node != "a" {
			t.Errorf("%s: %v", name, lost)
		}
	}
}
