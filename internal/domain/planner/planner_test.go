package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/planner"
)

const (
	timeModule = `{"module":"time","version":1,"base":true,"place":{"each_node":true},"resources":[{"package":{"name":"chrony"}},{"service":{"name":"chrony"}}]}`
	diskModule = `{"module":"volume","version":1,"place":{"each_disk":true},"resources":[{"file":{"path":"/etc/volumes/{{ disk.id }}","template":"{{ placement.name }}"}}]}`
	webModule  = `{"module":"web","version":1,"place":{"replicas":3,"minimum":3},"moves":"surge","asks":{"memory_mib":1024},"resources":[{"container":{"name":"{{ placement.name }}","image":"web"}}]}`
	dbModule   = `{"module":"db","version":1,"place":{"replicas":3,"spread":"rack","minimum":2},"moves":"surge","health":{"port":5432,"caught_up":"/caught-up"},"asks":{"durable_mib":1024},"after":["time"],
		"resources":[{"directory":{"path":"/srv/db"}},{"file":{"path":"/srv/db/peers","template":"{{ peers.addresses }}"}},{"service":{"name":"db"}}]}`
	oneModule = `{"module":"one","version":1,"place":{"replicas":1},"moves":"restart","resources":[{"service":{"name":"one"}}]}`
)

// threeNodeFleet returns a converged fleet of three nodes in three racks.
func threeNodeFleet(t tester, modules ...string) *fleet {
	f := newFleet(t)
	for _, m := range append([]string{timeModule}, modules...) {
		f.want(m)
	}
	for i, id := range []string{"n1", "n2", "n3"} {
		f.add(id, 2, "rack=r"+string(rune('1'+i)))
	}
	f.converge()
	return f
}

func TestInitialPlacement(t *testing.T) {
	f := threeNodeFleet(t, webModule, dbModule, diskModule)
	if got := f.where("db"); !slices.Equal(got, []string{"n1", "n2", "n3"}) {
		t.Errorf("db is on %v", got)
	}
	if got := f.where("web"); !slices.Equal(got, []string{"n1", "n2", "n3"}) {
		t.Errorf("web is on %v", got)
	}
	if got := f.where("volume"); len(got) != 6 {
		t.Errorf("volume is on %v", got)
	}
	for _, n := range f.nodes {
		if n.State != api.NodeInService {
			t.Errorf("node %s is %s", n.ID, n.State)
		}
	}
	if f.lastReport() != "" {
		t.Errorf("converged fleet reports %s", f.lastReport())
	}
}

func TestGracefulRemoval(t *testing.T) {
	f := threeNodeFleet(t, webModule, dbModule, diskModule, oneModule)
	f.add("n4", 2, "rack=r1")
	f.converge()
	f.node("n1").Policy = api.PolicyGracefulRemove
	f.converge()
	if n := f.node("n1"); n.State != api.NodeDecommissioned {
		t.Errorf("n1 is %s: %s", n.State, f.lastReport())
	}
	if got := f.where("db"); !slices.Equal(got, []string{"n2", "n3", "n4"}) {
		t.Errorf("db is on %v", got)
	}
}

func TestQuiesceAndResume(t *testing.T) {
	f := threeNodeFleet(t, webModule, dbModule, diskModule, oneModule)
	before := f.target
	f.node("n2").Policy = api.PolicyQuiesce
	f.converge()
	if n := f.node("n2"); n.State != api.NodeQuiesced {
		t.Errorf("n2 is %s: %s", n.State, f.lastReport())
	}
	f.node("n2").Policy = api.PolicyInService
	f.converge()
	if n := f.node("n2"); n.State != api.NodeInService {
		t.Errorf("n2 is %s: %s", n.State, f.lastReport())
	}
	if p, q := findPlacement(before, f.on("db", "n2").ID), f.on("db", "n2"); p == nil || q.State != api.PlacementPlaced {
		t.Errorf("db was not restarted: %+v", q)
	}
}

func TestExpunge(t *testing.T) {
	f := threeNodeFleet(t, webModule, dbModule, diskModule, oneModule)
	f.add("n4", 2, "rack=r1")
	f.converge()
	f.node("n1").Policy = api.PolicyExpunged
	f.plan()
	if got := f.where("db"); !slices.Equal(got, []string{"n2", "n3", "n4"}) {
		t.Errorf("after one plan db is on %v", got)
	}
	f.converge()
	if f.targetNode("n1") != nil {
		t.Errorf("n1 is still in the blueprint: %+v", f.targetNode("n1"))
	}
}

// A placement gets the lowest free port of its range and keeps it. Modules with
// overlapping ranges can share a node, but not with a module whose fixed port is in the
// range. A node is full when its ports run out.
func TestPortAllocation(t *testing.T) {
	disks := `{"module":"objects","version":1,"place":{"each_disk":true},"ports":{"from":81,"to":84},"health":{},"resources":[{"file":{"path":"/srv/{{ disk.id }}","template":"{{ placement.port }}"}}]}`
	web := `{"module":"web","version":VERSION,"place":{"replicas":5},"ports":{"from":80,"to":83},"health":{},"moves":"surge","resources":[{"container":{"name":"{{ placement.name }}","image":"web","ports":[{"container":80}]}}]}`
	fixed := `{"module":"proxy","version":1,"place":{"each_node":true},"health":{"port":80},"resources":[{"file":{"path":"/srv/proxy"}}]}`
	f := newFleet(t)
	f.want(timeModule)
	f.want(disks)
	f.want(strings.Replace(web, "VERSION", "1", 1))
	f.add("n1", 2, "")
	f.add("n2", 1, "")
	f.converge()
	ports := func() (all []string) {
		for _, n := range f.target.Nodes {
			for _, p := range n.Placements {
				if p.Port != 0 && !p.Gone() {
					all = append(all, fmt.Sprintf("%s %s %d", n.ID, p.Name, p.Port))
				}
			}
		}
		return all
	}
	want := []string{"n1 objects-n1d1 81", "n1 objects-n1d2 82", "n1 web-2 80", "n1 web-4 83", "n2 objects-n2d1 81", "n2 web-1 80", "n2 web-3 82", "n2 web-5 83"}
	if got := ports(); !slices.Equal(got, want) {
		t.Errorf("%q, want\n%q", got, want)
	}
	f.want(fixed)
	f.plan()
	if !strings.Contains(f.lastReport(), "cannot place proxy on n1: node is running web, which also uses port 80/tcp") {
		t.Errorf("%s", f.lastReport())
	}
	f.unwant("proxy")
	other := strings.Replace(strings.Replace(web, "VERSION", "2", 1), `"to":83`, `"to":90`, 1)
	f.want(other)
	f.plan()
	if !strings.Contains(f.lastReport(), "module web version 2: version 1 has ports 80 to 83, but this one has ports 80 to 90; existing placements keep their ports, so use a different module name") {
		t.Errorf("%s", f.lastReport())
	}
	f.want(strings.Replace(web, "VERSION", "1", 1))
	f.add("n3", 1, "")
	f.node("n2").Policy = api.PolicyExpunged
	f.converge()
	want = []string{"n1 objects-n1d1 81", "n1 objects-n1d2 82", "n1 web-2 80", "n1 web-4 83", "n3 objects-n3d1 81", "n3 web-1 80", "n3 web-3 82", "n3 web-5 83"}
	if got := ports(); !slices.Equal(got, want) {
		t.Errorf("%q, want\n%q", got, want)
	}
}

// A replica that loses its data later must join the others, and not found a second cluster.
func TestFirstReplicaMayStartEmptyOnlyOnce(t *testing.T) {
	const text = `{"module":"app","version":1,` + threeReplicas + `,"resources":[
		{"file":{"path":"/etc/app","template":"{{ placement.first }}"}},{"service":{"name":"app"%s}}]}`
	for _, restartOn := range []string{"", `,"restart_on":["file:/etc/app"]`} {
		f := newFleet(t)
		for _, id := range []string{"n1", "n2", "n3"} {
			f.add(id, 0, "")
		}
		f.converge()
		f.want(fmt.Sprintf(text, restartOn))
		f.plan()
		if got := f.fileOn("n1"); got != "yes" {
			t.Fatalf("before its first start, placement.first is %q", got)
		}
		generation := f.targetNode("n1").Generation
		f.converge()
		if got := f.fileOn("n1"); got != "no" || f.targetNode("n1").Generation == generation {
			t.Errorf("after it was up, placement.first is %q at generation %d; want no, in a new declaration", got, f.targetNode("n1").Generation)
		}
	}
}

// A replica is marked first only if no other existed when it was created. The mark is
// never passed on, but a new first replica appears once all are gone.
func TestFirstReplica(t *testing.T) {
	f := threeNodeFleet(t, webModule)
	firsts := func() (all []string) {
		for _, n := range f.target.Nodes {
			for _, p := range n.Placements {
				if p.First && (p.Declared() || p.IsSuspended()) {
					all = append(all, p.Name)
				}
			}
		}
		return all
	}
	if got := firsts(); !slices.Equal(got, []string{"web-1"}) {
		t.Errorf("first is %v", got)
	}
	f.add("n4", 1, "")
	f.node("n1").Policy = api.PolicyGracefulRemove
	f.converge()
	if got := firsts(); len(got) > 0 || len(f.where("web")) != 3 {
		t.Errorf("first is %v of %v", got, f.where("web"))
	}
	for _, id := range []string{"n2", "n3", "n4"} {
		f.node(id).Policy = api.PolicyExpunged
	}
	f.add("n5", 1, "")
	f.converge()
	if got := firsts(); len(got) != 1 {
		t.Errorf("first is %v", got)
	}
}

// The plan notes a node whose reported address was rejected.
func TestDisputedAddress(t *testing.T) {
	f := threeNodeFleet(t)
	f.node("n2").Disputed = "reported address 10.0.0.1 is reserved for node n1"
	f.converge()
	if want := "note: node n2 uses address 10.0.0.2: reported address 10.0.0.1 is reserved"; !strings.Contains(f.lastReport(), want) {
		t.Errorf("report: %s", f.lastReport())
	}
}

// A per-node or per-disk module that fits no node is reported with reasons. One that
// fits some node is not reported.
func TestFitsNoNode(t *testing.T) {
	const rest = `,"resources":[{"file":{"path":"/srv/a","content":"x"}}]}`
	for _, c := range []struct{ name, module, want string }{
		{"labels", `{"module":"a","version":1,"place":{"each_node":true,"where":{"gpu":"yes"}}` + rest, "cannot place a: 0/3 nodes available: 3 missing required labels; a needs a node with gpu=yes"},
		{"needs", `{"module":"a","version":1,"place":{"each_node":true,"where":{"rack":"r1"}},"needs":{"arch":"riscv64"}` + rest, "cannot place a: 0/3 nodes available: 2 missing required labels, 1 missing arch riscv64"},
		{"base", `{"module":"a","version":1,"base":true,"place":{"each_node":true},"needs":{"arch":"riscv64"}` + rest, "cannot place a: 0/3 nodes available: 3 missing arch riscv64"},
		{"no disk", `{"module":"a","version":1,"place":{"each_disk":true,"where":{"rack":"r3"}}` + rest, "cannot place a: 0/3 nodes available: 2 missing required labels, 1 missing an in-service disk outside the pool"},
		{"disks' labels", `{"module":"a","version":1,"place":{"each_disk":true,"where_disk":{"fast":"yes"}}` + rest, "cannot place a: 0/3 nodes available: 2 missing a disk with the required labels, 1 missing an in-service disk outside the pool"},
		{"it fits one", `{"module":"a","version":1,"place":{"each_node":true,"where":{"rack":"r1"}}` + rest, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFleet(t)
			f.want(timeModule)
			for i := range 3 {
				f.add(fmt.Sprintf("n%d", i+1), 2-i, fmt.Sprintf("rack=r%d", i+1))
			}
			f.converge()
			in := f.input()
			m, err := module.Parse("test", []byte(c.module))
			if err != nil {
				t.Fatal(err)
			}
			if err := planner.Assume(&in, planner.WhatIf{AddModules: []module.Module{m}}); err != nil {
				t.Fatal(err)
			}
			if d := planner.Preview(in); joinLines(d.Report.Refused) != c.want || joinLines(d.Final.Refused) != c.want {
				t.Errorf("first report %q, final report %q; want %q", joinLines(d.Report.Refused), joinLines(d.Final.Refused), c.want)
			}
		})
	}
	f := newFleet(t)
	f.want(timeModule)
	_, report := planner.Plan(f.input())
	if got, want := joinLines(report.Refused), "cannot place time: the fleet has no nodes; time needs a node"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func joinLines(all []api.PlanLine) string {
	var texts []string
	for _, l := range all {
		texts = append(texts, l.Text)
	}
	return strings.Join(texts, "\n")
}

func TestUnknownCapacityIsNotCalledAShortage(t *testing.T) {
	f := newFleet(t)
	f.want(timeModule)
	f.add("n1", 0, "")
	f.converge()
	m, err := module.Parse("test", []byte(`{"module":"a","version":1,"place":{"each_node":true},"asks":{"memory_mib":16},
		"resources":[{"file":{"path":"/srv/a","content":"x"}}]}`))
	if err != nil {
		t.Fatal(err)
	}
	in := f.input()
	in.Nodes[0].Seen.Capacity = module.Capacity{}
	if err := planner.Assume(&in, planner.WhatIf{AddModules: []module.Module{m}}); err != nil {
		t.Fatal(err)
	}
	const want = "cannot place a on n1: node is missing a memory size in the inventory"
	if got := joinLines(planner.Preview(in).Report.Refused); !strings.Contains(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
