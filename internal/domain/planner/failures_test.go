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

// Known failure modes of fleet managers, and the tests that cover them.
//
//	every request on every policy and state     lifecycle.TestNodeProducts, TestDiskProducts
//	a node is expunged while adopting a disk    nodes.TestExpungeRacesWithDiskAdoption, TestRepeatedExpunge
//	the same hardware rejoins four times        TestHardwareRejoinsAsNewNode; fleet.TestFlowsForReal
//	disk reinserted before and after expunge    TestDiskReadopted; hardware.TestDiskMissingAndReinserted, TestReadoptDisk
//	an old declaration after a newer one        deliver, in every test; TestRestoredBlueprintGenerations
//	one generation with two contents            verifyGenerations, in every test; planning.TestPublishDeclaration
//	disk expunged before any blueprint          TestDiskOutsideBlueprints; control.TestDiskBeforeAnyBlueprint
//	disk expunged on a disconnected node        testdata/replaced-at-once.txt; fleet.TestFlowsForReal
//	declaration received but not reconciled     testdata/gone-for-certain.txt, TestObserve
//	two planners with different inventories     TestTwoPlanners, testdata/stale.txt
//	agent crashes between its two ledgers       agent.TestCrashAnywhere, host.TestApplyInterrupted
//	a crash at every step of adding a node      TestRandomHistories; control.TestControlPlanesAreKilled
//	a quorum member is expunged                 quorum.TestExpungedMemberUnlocksNothing
//	an expunged node boots                      control.TestExpungedStarts; fleet.TestFlowsForReal
//	one node never responds                     TestUnresponsiveNodeDelaysOnlyItself, TestRolloutSkipsDeadNodes
//	a disk is pulled while in use               testdata/disk-pulled.txt; fleet.TestFlowsForReal

// Removed hardware can rejoin any number of times, each time as a new node that shares
// nothing with the old one.
func TestHardwareRejoinsAsNewNode(t *testing.T) {
	f := threeNodeFleet(t, dbModule, diskModule)
	seen := map[string]bool{}
	for i := range 4 {
		id := fmt.Sprintf("n4-%d", i)
		f.add(id, 1, "rack=r4")
		f.converge()
		for _, p := range f.targetNode(id).Placements {
			if seen[p.ID] {
				t.Errorf("%s reuses a placement ID", p.Name)
			}
			seen[p.ID] = true
		}
		f.node(id).Policy = []api.NodePolicy{api.PolicyExpunged, api.PolicyGracefulRemove}[i%2]
		f.converge()
		if f.targetNode(id) != nil {
			t.Fatalf("%s was not removed: %s", id, f.lastReport())
		}
	}
}

// A decommissioned disk that is adopted again is a new disk and receives placements.
func TestDiskReadopted(t *testing.T) {
	f := threeNodeFleet(t, diskModule)
	f.disk("n1d1").Policy = api.DiskPolicyExpunged
	f.converge()
	if f.disk("n1d1").State != api.DiskDecommissioned {
		t.Fatalf("the disk is %s: %s", f.disk("n1d1").State, f.lastReport())
	}
	n := f.node("n1")
	n.Disks = append(n.Disks, planner.Disk{ID: "n1d9", Policy: api.DiskPolicyInService, State: api.DiskInService, SizeMiB: 1 << 20})
	f.collectInventory("n1")
	f.converge()
	if got := f.where("volume"); len(got) != 6 {
		t.Errorf("volume is on %v", got)
	}
}

// A disk that is expunged before any blueprint uses it is still decommissioned.
func TestDiskOutsideBlueprints(t *testing.T) {
	f := newFleet(t)
	f.want(timeModule)
	f.add("n1", 2, "")
	f.disk("n1d2").Policy = api.DiskPolicyExpunged
	f.converge()
	if s := f.disk("n1d2").State; s != api.DiskDecommissioned {
		t.Errorf("disk state = %s: %s", s, f.lastReport())
	}
}

// A pool disk is decommissioned only after the agent confirms that it has left the
// pool.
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

// The plan names a pool disk's replacement, or the redundancy lost without one, also in
// previews. Removing a disk that the pool needs is rejected.
func TestDiskReplaced(t *testing.T) {
	pool := inventory.Pool{Groups: []inventory.PoolGroup{{Type: "mirror", FaultTolerance: 1, Members: []inventory.PoolMember{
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
		return planner.Assume(in, planner.WhatIf{Event: "graceful_remove", Disks: []string{"d1"}})
	}
	for want, change := range map[string]func(*planner.Input) error{
		"disk d9 replaces it in the pool": func(in *planner.Input) error {
			in.Nodes[0].Disks[0].Policy, in.Nodes[0].Disks[0].ReplacedBy = api.DiskPolicyGracefulRemove, "d9"
			return nil
		},
		"the mirror of 2 disks is one disk short": assume,
		"cannot remove disk d1 of node n1: in its pool's mirror of 2 disks, 2 are online and at most 1 may be missing, with 1 other disk being removed": func(in *planner.Input) error {
			in.Nodes[0].Disks[1].Policy = api.DiskPolicyGracefulRemove
			return assume(in)
		},
		"cannot remove disk d1 of node n1: the agent has not reported the pool's status": func(in *planner.Input) error {
			in.Nodes[0].Seen = nil
			return assume(in)
		},
	} {
		if got := said(change); !strings.Contains(got, want) {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

// When an old blueprint becomes the target again, its declarations get generations that
// agents accept.
func TestRestoredBlueprintGenerations(t *testing.T) {
	f := threeNodeFleet(t)
	old := *f.target
	f.want(diskModule)
	f.converge()
	f.unwant("volume")
	f.target = &old
	f.converge()
	for _, n := range f.target.Nodes {
		if h := f.hosts[n.ID]; h.holds > n.Generation {
			t.Errorf("%s has generation %d, but the blueprint has %d", n.ID, h.holds, n.Generation)
		}
	}
}

// Two planners alternate for fifty rounds, one always with a stale inventory. They must
// converge and create at most twice as many blueprints as one planner.
func TestTwoPlanners(t *testing.T) {
	life := func(behind bool) int {
		f := threeNodeFleet(t, dbModule, diskModule)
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
			t.Errorf("n1 is %s: %s", f.node("n1").State, f.lastReport())
		}
		return f.made - made
	}
	if one, two := life(false), life(true); two > 2*one {
		t.Errorf("two planners created %d blueprints, one planner %d", two, one)
	}
}

func TestUnresponsiveNodeDelaysOnlyItself(t *testing.T) {
	f := threeNodeFleet(t, dbModule)
	f.hosts["n3"].dead = true
	f.node("n3").Disconnected = true
	f.want(diskModule)
	f.add("n4", 1, "rack=r4")
	f.converge()
	if got := f.where("volume"); len(got) != 7 || f.on("volume", "n4").State != api.PlacementPlaced {
		t.Errorf("volume is on %v: %s", got, f.lastReport())
	}
	for _, l := range f.report.Waits {
		if l.Node != "n3" {
			t.Errorf("a node other than n3 is waiting: %s", l.Text)
		}
	}
}

// A rollout continues past nodes that were already dead or die during it. It stops once
// more updated nodes are unreachable than may be in flight.
func TestRolloutSkipsDeadNodes(t *testing.T) {
	const at = `{"module":"motd","version":%d,"place":{"each_node":true},"resources":[{"file":{"path":"/etc/motd","content":"%[1]d"}}]}`
	for name, c := range map[string]struct {
		before, with []string // nodes dead before the rollout, and nodes that die when updated
		get          int      // number of nodes that get the new version
		waits        string
	}{
		"nobody":                    {nil, nil, 5, ""},
		"one was dead":              {[]string{"n1"}, nil, 4, "motd-%s on n1 stays at version 1: its node is disconnected"},
		"the first dies":            {nil, []string{"n1"}, 1, "motd-%s on n2 stays at version 1: 1 node disconnected after the update"},
		"one was dead and one dies": {[]string{"n1"}, []string{"n2"}, 1, "motd-%s on n3 stays at version 1: 1 node disconnected after the update"},
		"the third dies":            {nil, []string{"n3"}, 3, "motd-%s on n4 stays at version 1: 1 node disconnected after the update"},
	} {
		t.Run(name, func(t *testing.T) {
			f := threeNodeFleet(t)
			f.add("n4", 0, "rack=r4")
			f.add("n5", 0, "rack=r5")
			f.want(fmt.Sprintf(at, 1))
			f.converge()
			die := func(id string) { f.hosts[id].dead, f.node(id).Disconnected = true, true }
			for _, id := range c.before {
				die(id)
			}
			f.want(fmt.Sprintf(at, 2))
			declared := func() (ids []string) {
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
				for _, id := range declared() {
					if slices.Contains(c.with, id) {
						die(id)
					}
				}
				f.deploy()
			}
			if got := declared(); len(got) != c.get {
				t.Errorf("%v have the new version, want %d nodes: %s", got, c.get, f.lastReport())
			}
			waits := ""
			for _, l := range f.report.Waits {
				if p := f.on("motd", l.Node); p != nil && p.Version == 1 {
					waits = strings.Replace(l.Text, strings.TrimPrefix(p.Name, "motd-"), "%s", 1)
					break
				}
			}
			if waits != c.waits {
				t.Errorf("wait = %q, want %q", waits, c.waits)
			}
		})
	}
}

// Each node has its own ID stream, so its placement IDs do not depend on the other
// nodes.
func TestPlacementIDsIndependentOfOtherNodes(t *testing.T) {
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
			t.Errorf("%s has ID %s in the small fleet and %s in the large one", name, id, many[name])
		}
	}
}

// Two replicas that share a node because another was cordoned are not rebalanced.
// Scaling up then uses the free node, and scaling down removes one of the pair.
func TestColocatedReplicas(t *testing.T) {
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

// A surge rollout ends evenly spread, even if the old version had two replicas on one
// node.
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

// The plan reports a service that is below its minimum.
func TestBelowMinimum(t *testing.T) {
	f := newFleet(t)
	f.add("n1", 0, "")
	f.add("n2", 0, "")
	f.want(`{"module":"web","version":1,"place":{"replicas":3,"minimum":3},"moves":"surge","resources":[{"container":{"name":"web","image":"web"}}]}`)
	f.converge()
	want := "web has 2/3 replicas, below its minimum of 3; 0/2 nodes available: 2 already hosting a replica; web needs a third node"
	if !slices.ContainsFunc(f.report.Refused, func(l api.PlanLine) bool { return l.Text == want }) {
		t.Errorf("%+v", f.report.Refused)
	}
}

// TestPlacement compares the chooser with a brute-force search: fewest replicas per
// label value, then fewest on the node, then fewest placements, then lowest ID. A
// replica is left unplaced only if no node fits.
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

// Replicas with a health check on a fixed port need separate nodes, even if their
// resources could share one.
func TestFixedHealthPortSeparatesReplicas(t *testing.T) {
	f := threeNodeFleet(t, `{"module":"job","version":1,"place":{"replicas":4},"health":{"port":80},"resources":[{"container":{"name":"{{ placement.name }}","image":"job"}}]}`)
	if got := f.where("job"); len(got) != 3 {
		t.Errorf("replicas are on %v, want one on each of the three nodes", got)
	}
}

// Invalid modules are rejected with a reason and do not affect other modules.
func TestModulesRefused(t *testing.T) {
	f := threeNodeFleet(t, dbModule)
	f.modules[0].Resources = slices.Clone(f.modules[0].Resources[:1]) // time version 1 with different content
	f.modules = append(f.modules, module.Module{Name: "web", Version: 1})
	f.modules = append(f.modules, f.modules[1])
	f.plan()
	want := []string{
		"module db version 1: it is listed twice",
		"module time version 1: the blueprint has this version with different content; use a new version number",
		"module web version 1: place: asks for no placements; set replicas to at least 1, or use each_node, each_disk or pinned (to stop a module, use muster module rm)",
	}
	var got []string
	for _, l := range f.report.Refused {
		got = append(got, l.Text)
	}
	if !slices.Equal(got, want) {
		t.Errorf("refused %q, want %q", got, want)
	}
	if len(f.where("time")) != 3 || len(f.where("db")) != 3 {
		t.Errorf("placements were removed: %s", f.lastReport())
	}
}

// A node's inventory arrives before its profile. A base module is not skipped in between.
func TestSmartOSNodeTakesNoPlacements(t *testing.T) {
	f := newFleet(t)
	f.want(`{module: motd, version: 1, base: true, place: {each_node: true}, resources: [{file: {path: /etc/motd, content: hello}}]}`)
	f.add("n1", 0, "").Illumos = true
	f.converge()
	f.want(`{module: web, version: 1, place: {replicas: 1}, resources: [{service: {name: web}}]}`)
	f.plan()
	f.expectReport("running SmartOS")
	if state := f.node("n1").State; state != api.NodeInService {
		t.Errorf("the node is %s", state)
	}
}

func TestBaseModuleWaitsForProfile(t *testing.T) {
	f := newFleet(t)
	f.want(`{module: time, version: 1, base: true, place: {each_node: true}, needs: {package_manager: apt}, resources: [{package: {name: chrony}}]}`)
	f.add("n1", 0, "").Seen = &planner.Seen{Capacity: plenty}
	f.plan()
	f.expectReport("it may need time, and its agent has not reported its operating system yet")
	f.node("n1").Seen.Profile = inventory.Profile{Arch: "amd64", PackageManager: "dnf"}
	f.converge()
	if state := f.node("n1").State; state != api.NodeInService {
		t.Errorf("a node that cannot run the module is %s", state)
	}
}

func TestNothingIsPlacedBeforeTheFirstBootHasSucceeded(t *testing.T) {
	f := newFleet(t)
	f.add("n1", 0, "").FirstBootWait = "cloud-init has not finished"
	f.expectStates("initializing", "not in service yet: cloud-init has not finished")
	f.want(`{module: time, version: 1, base: true, place: {each_node: true}, resources: [{package: {name: chrony}}]}`)
	if f.converge(); len(f.where("time")) > 0 {
		t.Error("a base module was placed")
	}
	f.node("n1").Policy = api.PolicyQuiesce
	f.expectStates("quiesced", "")
	f.node("n1").Policy = api.PolicyInService
	f.expectStates("quiesced", "not in service yet: cloud-init has not finished")
	f.node("n1").FirstBootWait = ""
	if f.expectStates("in_service", ""); len(f.where("time")) != 1 {
		t.Error("the base module was not placed")
	}
}
