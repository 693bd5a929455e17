package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
)

// What has gone wrong in fleets like this one, and the test that shows that it
// does not here. D-13 has none: it needs the quorum, which is to come; the joint is
// lifecycle.Expunge, in whose transaction the membership then changes.
//
//	D-1   every request on every policy and state    lifecycle.TestNodeProducts, TestDiskProducts
//	D-2   a node expunged twice while a disk of it is adopted store.TestExpungedWhileAdopting
//	D-3   the same hardware comes back four times    TestComesBack; world/testdata/removed-and-back; muster-host.TestFlowsForReal
//	D-4   a disk put back before and after expunging testdata/disk-pulled, TestDiskComesBack; store.TestReplug, TestReadoptDisk, TestDiskInAnotherNode; muster-host.TestFlowsForReal
//	D-5   an old declaration after a newer one       fleet.tell, in every test; TestSetBack; store.TestRealise
//	D-6   one generation, two contents               fleet.tell and verifyGenerations, in every test; store.TestRealise
//	D-7   a disk expunged before any blueprint       TestDiskOutsideBlueprints; control.TestDiskBeforeAnyBlueprint
//	D-8   a disk expunged on a host that is away     testdata/replaced-at-once; muster-host.TestFlowsForReal
//	D-9   taken in, and not reconciled               testdata/gone-for-certain, TestObserve
//	D-10  two planners with different inventories    TestTwoPlanners, testdata/stale
//	D-11  a host that dies between its two ledgers   host.TestCrashAnywhere, cmd/muster-host.TestApplyCutShort
//	D-12  an end at every step of adding a node      TestAnyLife; control.TestControlPlanesAreKilled
//	D-13  a node expunged that is in the quorum
//	D-14  an expunged node that starts               control.TestExpungedStarts; muster-host.TestFlowsForReal
//	D-15  one node that never answers                TestOneNeverAnswers, TestUpdatePassesTheDead
//	D-16  a disk pulled under what runs on it        testdata/disk-pulled; muster-host.TestFlowsForReal

// TestComesBack: hardware that left comes back as a new node, with nothing of the
// old one, as often as it likes.
func TestComesBack(t *testing.T) {
	f := three(t, dbModule, diskModule)
	seen := map[string]bool{}
	for i := range 4 {
		id := fmt.Sprintf("n4-%d", i)
		f.add(id, 1, "rack=r4")
		f.converge()
		for _, p := range f.share(id).Placements {
			if seen[p.ID] {
				t.Errorf("%s had its id before", p.Name)
			}
			seen[p.ID] = true
		}
		f.node(id).Policy = []api.NodePolicy{api.PolicyExpunged, api.PolicyGracefulRemove}[i%2]
		f.converge()
		if f.share(id) != nil {
			t.Fatalf("%s did not leave: %s", id, f.said())
		}
	}
}

// TestDiskComesBack: an expunged disk that was confirmed is a new disk when it
// is adopted again, and is given things again.
func TestDiskComesBack(t *testing.T) {
	f := three(t, diskModule)
	f.disk("n1d1").Policy = api.DiskPolicyExpunged
	f.converge()
	if f.disk("n1d1").State != api.DiskDecommissioned {
		t.Fatalf("the disk is %s: %s", f.disk("n1d1").State, f.said())
	}
	n := f.node("n1")
	n.Disks = append(n.Disks, planner.Disk{ID: "n1d9", Policy: api.DiskPolicyInService, State: api.DiskInService, SizeMiB: 1 << 20})
	f.look("n1")
	f.converge()
	if got := f.where("volume"); len(got) != 6 {
		t.Errorf("volume is on %v", got)
	}
}

// TestDiskOutsideBlueprints: a disk that was expunged before a blueprint had
// anything on it is decommissioned all the same.
func TestDiskOutsideBlueprints(t *testing.T) {
	f := newFleet(t)
	f.want(timeModule)
	f.add("n1", 2, "")
	f.disk("n1d2").Policy = api.DiskPolicyExpunged
	f.converge()
	if s := f.disk("n1d2").State; s != api.DiskDecommissioned {
		t.Errorf("it is %s: %s", s, f.said())
	}
}

// TestDiskOfPool: a disk of a pool is decommissioned only when its host has said that
// the pool does without it.
func TestDiskOfPool(t *testing.T) {
	n := planner.Node{ID: "n1", Registration: api.Approved, Policy: api.PolicyInService, State: api.NodeInService,
		Disks: []planner.Disk{{ID: "d1", Policy: api.DiskPolicyExpunged, State: api.DiskInService, Member: true}},
		Seen:  &planner.Seen{Pooled: map[string]string{"d1": "it stays in the pool"}}}
	in := planner.Input{ID: "b1", Nodes: []planner.Node{n}}
	ready := func() (is bool, said string) {
		next, report := planner.Plan(in)
		in.Parent = &next
		return next.Nodes[0].Disks[0].Ready, fmt.Sprintf("%+v", report)
	}
	if is, said := ready(); is || !strings.Contains(said, "it stays in the pool") {
		t.Errorf("%v, %s", is, said)
	}
	in.Nodes[0].Seen.Pooled = nil
	in.ID = "b2"
	if is, said := ready(); !is {
		t.Error(said)
	}
}

// TestDiskReplaced: the plan says which disk takes whose place, and what it costs the
// pool when none does, also of what is only assumed; what it cannot do without is refused.
func TestDiskReplaced(t *testing.T) {
	pool := inventory.Pool{Groups: []inventory.PoolGroup{{Type: "mirror", Bears: 1, Members: []inventory.PoolMember{
		{Identity: "wwn 1", Name: "sda", State: inventory.MemberOnline}, {Identity: "wwn 2", Name: "sdb", State: inventory.MemberOnline}}}}}
	said := func(change func(*planner.Input) error) string {
		in := planner.Input{ID: "b1", Nodes: []planner.Node{{ID: "n1", Registration: api.Approved, Policy: api.PolicyInService, State: api.NodeInService,
			Disks: []planner.Disk{{ID: "d1", Identity: "wwn 1", Policy: api.DiskPolicyInService, State: api.DiskInService, Member: true}, {ID: "d2", Identity: "wwn 2", Policy: api.DiskPolicyInService, State: api.DiskInService, Member: true}},
			Seen:  &planner.Seen{Profile: inventory.Profile{Pool: &pool}}}}}
		if err := change(&in); err != nil {
			return err.Error()
		}
		_, report := planner.Plan(in)
		return fmt.Sprintf("%+v", report)
	}
	assume := func(in *planner.Input) error {
		return planner.Assume(in, api.WhatIf{Event: "graceful_remove", Disk: "d1"})
	}
	for want, change := range map[string]func(*planner.Input) error{
		"disk d9 takes its place in the pool": func(in *planner.Input) error {
			in.Nodes[0].Disks[0].Policy, in.Nodes[0].Disks[0].ReplacedBy = api.DiskPolicyGracefulRemove, "d9"
			return nil
		},
		"its mirror of 2 disks is one short": assume,
		"cannot be taken out: of its pool's mirror of 2 disks, 2 are online, no more than 1 can be missing, with 1 other that is on the way out": func(in *planner.Input) error {
			in.Nodes[0].Disks[1].Policy = api.DiskPolicyGracefulRemove
			return assume(in)
		},
		"cannot be taken out: its host has not said how its pool is": func(in *planner.Input) error {
			in.Nodes[0].Seen = nil
			return assume(in)
		},
	} {
		if got := said(change); !strings.Contains(got, want) {
			t.Errorf("%s, not %s", got, want)
		}
	}
}

// TestSetBack: when an old blueprint is made the target again, its word comes
// with generations that hosts take.
func TestSetBack(t *testing.T) {
	f := three(t)
	old := *f.target
	f.want(diskModule)
	f.converge()
	f.unwant("volume")
	f.target = &old
	f.converge()
	for _, n := range f.target.Nodes {
		if h := f.hosts[n.ID]; h.holds > n.Generation {
			t.Errorf("%s holds generation %d, and its blueprint says %d", n.ID, h.holds, n.Generation)
		}
	}
}

// TestTwoPlanners: two planners, one of them always behind, take turns for fifty
// rounds. They come to rest, and make at most twice as many blueprints as one.
func TestTwoPlanners(t *testing.T) {
	life := func(behind bool) int {
		f := three(t, dbModule, diskModule)
		f.add("n4", 2, "rack=r1")
		f.converge()
		made := f.made
		f.node("n1").Policy = api.PolicyGracefulRemove
		old := slices.Clone(f.nodes)
		for round := range 50 {
			if behind && round%2 == 1 {
				in := f.input()
				for i := range in.Nodes {
					in.Nodes[i].Seen = old[i].Seen
				}
				f.planOn(in)
			} else {
				f.plan()
			}
			old = slices.Clone(f.nodes)
			f.deploy()
		}
		if f.node("n1").State != api.NodeDecommissioned {
			t.Errorf("n1 is %s: %s", f.node("n1").State, f.said())
		}
		return f.made - made
	}
	if one, two := life(false), life(true); two > 2*one {
		t.Errorf("two planners made %d blueprints, one %d", two, one)
	}
}

// TestOneNeverAnswers: a dead host delays itself alone.
func TestOneNeverAnswers(t *testing.T) {
	f := three(t, dbModule)
	f.hosts["n3"].dead = true
	f.node("n3").Away = true
	f.want(diskModule)
	f.add("n4", 1, "rack=r4")
	f.converge()
	if got := f.where("volume"); len(got) != 7 || f.on("volume", "n4").State != api.PlacementPlaced {
		t.Errorf("volume is on %v: %s", got, f.said())
	}
	for _, l := range f.report.Waits {
		if l.Node != "n3" {
			t.Errorf("more than n3 waits: %s", l.Text)
		}
	}
}

// TestUpdatePassesTheDead: a new version reaches all others, whether a host was dead
// before or dies with it; when as many die with it as may be in flight, and one more,
// the rest is spared.
func TestUpdatePassesTheDead(t *testing.T) {
	const at = `{"module":"motd","version":%d,"place":{"each_node":true},"resources":[{"file":{"path":"/etc/motd","content":"%[1]d"}}]}`
	for name, c := range map[string]struct {
		before, with []string // who is dead before the new version, and who dies with it
		get          int      // how many are told of it
		waits        string
	}{
		"nobody":                    {nil, nil, 5, ""},
		"one was dead":              {[]string{"n1"}, nil, 4, "motd-%s on n1 stays at version 1: its node is not linked"},
		"the first dies":            {nil, []string{"n1"}, 5, ""},
		"one was dead and one dies": {[]string{"n1"}, []string{"n2"}, 4, "motd-%s on n1 stays at version 1: its node is not linked"},
		"two die":                   {nil, []string{"n1", "n2"}, 2, "motd-%s on n3 stays at version 1: 2 nodes with the new version cannot be reached, and that may be its fault"},
	} {
		t.Run(name, func(t *testing.T) {
			f := three(t)
			f.add("n4", 0, "rack=r4")
			f.add("n5", 0, "rack=r5")
			f.want(fmt.Sprintf(at, 1))
			f.converge()
			die := func(id string) { f.hosts[id].dead, f.node(id).Away = true, true }
			for _, id := range c.before {
				die(id)
			}
			f.want(fmt.Sprintf(at, 2))
			told := func() (ids []string) {
				for _, n := range f.target.Nodes {
					for _, p := range n.Placements {
						if p.Module == "motd" && p.Version == 2 {
							ids = append(ids, n.ID)
						}
					}
				}
				return ids
			}
			for f.plan() {
				for _, id := range told() {
					if slices.Contains(c.with, id) {
						die(id)
					}
				}
				f.deploy()
			}
			if got := told(); len(got) != c.get {
				t.Errorf("%v are told of the new version, and %d should be: %s", got, c.get, f.said())
			}
			waits := ""
			for _, l := range f.report.Waits {
				if p := f.on("motd", l.Node); p != nil && p.Version == 1 {
					waits = strings.Replace(l.Text, strings.TrimPrefix(p.Name, "motd-"), "%s", 1)
					break
				}
			}
			if waits != c.waits {
				t.Errorf("it waits: %q, want %q", waits, c.waits)
			}
		})
	}
}

// TestAddingReshufflesNothing: what is on each node from its own stream is the
// same, whoever else is there.
func TestAddingReshufflesNothing(t *testing.T) {
	ids := func(nodes ...string) map[string]string {
		f := newFleet(t)
		f.want(timeModule)
		f.want(diskModule)
		for _, id := range nodes {
			f.add(id, 2, "")
		}
		f.converge()
		all := map[string]string{}
		for _, n := range f.target.Nodes {
			for _, p := range n.Placements {
				all[n.ID+" "+p.Name] = p.ID
			}
		}
		return all
	}
	few, many := ids("n2", "n4"), ids("n1", "n2", "n3", "n4", "n5")
	for name, id := range few {
		if many[name] != id {
			t.Errorf("%s is %s among few and %s among many", name, id, many[name])
		}
	}
}

// TestDoubled: a replica that went where one was already, while a node was kept
// free, stays there, until one more is wanted for a while: that goes to the free
// node, and then the second on its node is the one too many.
func TestDoubled(t *testing.T) {
	f := newFleet(t)
	want := func(version, replicas int, nodes ...string) {
		t.Helper()
		f.want(fmt.Sprintf(`{"module":"web","version":%d,"place":{"replicas":%d,"minimum":2},"moves":"restart","resources":[{"container":{"name":"{{ placement.name }}","image":"web"}}]}`, version, replicas))
		f.converge()
		if got := f.where("web"); !slices.Equal(got, nodes) {
			t.Errorf("version %d is on %v, want %v", version, got, nodes)
		}
	}
	for _, id := range []string{"n1", "n2", "n3"} {
		f.add(id, 0, "")
	}
	f.node("n3").Policy = api.PolicyNoProvision
	want(1, 3, "n1", "n1", "n2")
	f.node("n3").Policy = api.PolicyInService
	want(1, 3, "n1", "n1", "n2")
	want(2, 4, "n1", "n1", "n2", "n3")
	want(3, 3, "n1", "n2", "n3")
}

// TestSurgeSpreads: a new version comes beside the old one, and does not end with
// two replicas on one node and none on another, even where the old one had come to that.
func TestSurgeSpreads(t *testing.T) {
	f := newFleet(t)
	for _, id := range []string{"n1", "n2", "n3"} {
		f.add(id, 0, "")
	}
	f.node("n3").Policy = api.PolicyNoProvision
	for version := range 5 {
		f.want(fmt.Sprintf(`{"module":"web","version":%d,"place":{"replicas":3,"minimum":2},"moves":"surge","resources":[{"container":{"name":"{{ placement.name }}","image":"web:%d"}}]}`, version+1, version))
		f.converge()
		want := []string{"n1", "n2", "n3"}
		if version == 0 {
			want[1], want[2] = "n1", "n2"
			f.node("n3").Policy = api.PolicyInService
		}
		if got := f.where("web"); !slices.Equal(got, want) {
			t.Errorf("version %d is on %v, want %v", version+1, got, want)
		}
	}
}

// Who looks at a plan is told when a service is below its minimum.
func TestBelowMinimum(t *testing.T) {
	f := newFleet(t)
	f.add("n1", 0, "")
	f.add("n2", 0, "")
	f.want(`{"module":"web","version":1,"place":{"replicas":3,"minimum":3},"moves":"surge","resources":[{"container":{"name":"web","image":"web"}}]}`)
	f.converge()
	want := "web has 2 of 3 replicas, below its minimum of 3, and no node can take one more: of 2 nodes 2 with one of it already"
	if !slices.ContainsFunc(f.report.Refused, func(l api.PlanLine) bool { return l.Text == want }) {
		t.Errorf("%+v", f.report.Refused)
	}
}

// TestPlacement holds each choice against a look at every node: over the label's
// values where the fewest are, then the node with the fewest of the kind, then
// the fewest in all, then the lowest id; and no place only when there is none.
func TestPlacement(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := newFleet(t)
		for i := range rapid.IntRange(1, 12).Draw(t, "nodes") {
			n := f.add(fmt.Sprintf("n%02d", i), 0, fmt.Sprintf("rack=r%d", rapid.IntRange(1, 4).Draw(t, "rack")))
			n.State = api.NodeInService
			n.Seen.Capacity.MemoryMiB = rapid.Int64Range(0, 5).Draw(t, "memory")
		}
		count := rapid.IntRange(1, 20).Draw(t, "count")
		f.want(fmt.Sprintf(`{"module":"job","version":1,"place":{"replicas":%d,"spread":"rack"},"moves":"surge","asks":{"memory_mib":1},"resources":[{"container":{"name":"{{ placement.name }}","image":"job"}}]}`, count))
		b, _ := planner.Plan(f.input())
		want, kind, rack := map[string]int{}, map[string]int{}, map[string]int{}
		for range count {
			best := -1
			for i, n := range f.nodes {
				if int64(kind[n.ID]) >= n.Seen.Capacity.MemoryMiB {
					continue
				}
				if best < 0 || rack[n.Labels["rack"]] < rack[f.nodes[best].Labels["rack"]] ||
					rack[n.Labels["rack"]] == rack[f.nodes[best].Labels["rack"]] && kind[n.ID] < kind[f.nodes[best].ID] {
					best = i
				}
			}
			if best >= 0 {
				kind[f.nodes[best].ID]++
				rack[f.nodes[best].Labels["rack"]]++
				want[f.nodes[best].ID]++
			}
		}
		for _, n := range b.Nodes {
			if len(n.Placements) != want[n.ID] {
				t.Errorf("%s has %d, want %d", n.ID, len(n.Placements), want[n.ID])
			}
		}
		for _, l := range blueprint.Lint(&b) {
			t.Errorf("lint: %s", l)
		}
	})
}

// TestCheckedApart: replicas that are checked are checked at one port, so each has
// a node of its own, though what they declare could be on one together.
func TestCheckedApart(t *testing.T) {
	f := three(t, `{"module":"job","version":1,"place":{"replicas":4},"health":{"port":80},"resources":[{"container":{"name":"{{ placement.name }}","image":"job"}}]}`)
	if got := f.where("job"); len(got) != 3 {
		t.Errorf("four of them are on %v, and there are three nodes", got)
	}
}

// TestModules refused, each with its reason, and the rest goes on.
func TestModulesRefused(t *testing.T) {
	f := three(t, dbModule)
	f.modules[0].Resources = slices.Clone(f.modules[0].Resources[:1]) // time: version 1, with another content
	f.modules = append(f.modules, module.Module{Name: "web", Version: 1})
	f.modules = append(f.modules, f.modules[1])
	f.plan()
	want := []string{
		"module db version 1: it is wanted twice",
		"module time version 1: this version says something else in the blueprint: give the new content a version of its own",
		"module web version 1: module web: place: must be one of each_node, each_disk, replicas and pinned, and is 0 of them",
	}
	var got []string
	for _, l := range f.report.Refused {
		got = append(got, l.Text)
	}
	if !slices.Equal(got, want) {
		t.Errorf("refused %q, want %q", got, want)
	}
	if len(f.where("time")) != 3 || len(f.where("db")) != 3 {
		t.Errorf("something went: %s", f.said())
	}
}
