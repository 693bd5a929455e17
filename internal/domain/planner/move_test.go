package planner_test

import (
	"strings"
	"testing"

	"muster.internal/api"
)

// moduleText fills in a template's version and replica count.
func moduleText(name, version, count string) string {
	return strings.NewReplacer("VERSION", version, "COUNT", count).Replace(templates[name])
}

// surgeFleet returns a converged fleet of four nodes with count replicas of a surging
// module.
func surgeFleet(t *testing.T, count string) *fleet {
	f := newFleet(t)
	f.want(moduleText("share", "1", count))
	for _, n := range []string{"n1", "n2", "n3", "n4"} {
		f.add(n, 0, "")
	}
	f.converge()
	return f
}

// A replacement switches to the module's own resources once it has arrived, and keeps
// serving meanwhile.
func TestNewReplacementIsNotStopped(t *testing.T) {
	f := newFleet(t)
	f.want(moduleText("db", "1", "3"))
	for _, n := range []string{"1", "2", "3", "4"} {
		f.add("n"+n, 1, "rack=r"+n)
	}
	f.converge()
	f.node("n1").Policy, f.node("n2").Policy = api.PolicyGracefulRemove, api.PolicyQuiesce
	f.plan()
	f.deploy()
	f.node("n4").Policy = api.PolicyQuiesce
	for range 2 {
		if f.plan(); !strings.Contains(f.lastReport(), "db-4 on n4 cannot be stopped yet") {
			t.Fatal(f.lastReport())
		}
	}
}

func TestMovingDependencyMustBeUp(t *testing.T) {
	f := newFleet(t)
	f.add("n1", 1, "rack=r1,role=front")
	f.add("n2", 1, "rack=r2")
	f.converge()
	f.want(moduleText("front", "1", "1"))
	for _, version := range []string{"1", "2"} {
		f.want(moduleText("db", version, "1"))
		if f.plan(); len(f.where("front")) > 0 {
			t.Fatal(f.lastReport())
		}
	}
}

// A wait for a stopped dependency names the node to resume.
func TestStoppedDependency(t *testing.T) {
	f := newFleet(t)
	f.want(moduleText("db", "1", "1"))
	f.add("n1", 1, "rack=r1")
	f.add("n2", 0, "rack=r1,role=front")
	f.converge()
	f.node("n1").Policy = api.PolicyQuiesce
	f.converge()
	f.want(moduleText("front", "1", "1"))
	f.converge()
	if !strings.Contains(f.lastReport(), "it depends on db, and db-1 is stopped until") {
		t.Error(f.lastReport())
	}
	f.node("n1").Policy = api.PolicyInService
	if f.converge(); len(f.where("front")) != 1 {
		t.Error(f.lastReport())
	}
}

// A new version during a move does not start a second move.
func TestReplacementUpdatesInPlace(t *testing.T) {
	f := surgeFleet(t, "1")
	f.node("n1").Policy = api.PolicyQuiesce
	f.plan()
	f.want(moduleText("share", "2", "1"))
	if f.plan(); !strings.Contains(f.lastReport(), "share-2 on n2 is updated to version 2") || !strings.Contains(f.lastReport(), "share-1 stays on n1 until share-2") {
		t.Error(f.lastReport())
	}
	f.converge()
}

func TestSurgeAvoidsDisconnectedNodes(t *testing.T) {
	f := surgeFleet(t, "2")
	f.node("n3").Disconnected = true
	f.want(moduleText("share", "2", "2"))
	if f.plan(); !strings.Contains(f.lastReport(), "share-3 is scheduled on n4") {
		t.Error(f.lastReport())
	}
}

func TestScaleDownDuringMove(t *testing.T) {
	f := surgeFleet(t, "3")
	f.node("n1").Policy = api.PolicyQuiesce
	f.plan()
	f.want(moduleText("share", "2", "2"))
	if f.plan(); !strings.Contains(f.lastReport(), "share-1 on n1 is removed: its node is drained, and enough replicas remain") {
		t.Error(f.lastReport())
	}
}

// Canceling a disk's removal at the last moment must not decommission it under a new
// placement.
func TestCancelDiskRemovalWhenReady(t *testing.T) {
	f := newFleet(t)
	f.want(moduleText("time", "1", ""))
	f.want(moduleText("volume", "1", ""))
	f.add("n1", 1, "")
	f.converge()
	f.node("n1").Disks[0].Policy = api.DiskPolicyGracefulRemove
	f.plan()
	f.deploy()
	if f.plan(); !strings.Contains(f.lastReport(), "can be decommissioned") {
		t.Fatal(f.lastReport())
	}
	f.node("n1").Disks[0].Policy = api.DiskPolicyInService
	if f.plan(); len(f.target.Nodes[0].Disks) > 0 || len(f.where("volume")) != 1 {
		t.Error(f.lastReport())
	}
}

func TestPendingReplicaStartsOnResume(t *testing.T) {
	f := newFleet(t)
	f.want(moduleText("db", "1", "2"))
	for _, n := range []string{"1", "2", "3"} {
		f.add("n"+n, 1, "rack=r"+n)
	}
	f.converge()
	f.node("n1").Policy = api.PolicyQuiesce
	f.converge()
	f.node("n2").Policy = api.PolicyExpunged
	if f.converge(); !strings.Contains(f.lastReport(), "uncordon that node first") {
		t.Fatal(f.lastReport())
	}
	f.node("n1").Policy = api.PolicyInService
	if f.plan(); strings.Count(f.lastReport(), "is starting on") != 2 {
		t.Error(f.lastReport())
	}
}

// onlyCopy returns a fleet with a single database replica on n2 and free capacity on
// n1.
func onlyCopy(t *testing.T) *fleet {
	f := newFleet(t)
	f.want(moduleText("db", "1", "1"))
	f.add("n2", 1, "rack=r2")
	f.converge()
	f.add("n1", 1, "rack=r1")
	f.converge()
	return f
}

func TestCanceledMoveKeepsData(t *testing.T) {
	f := onlyCopy(t)
	f.node("n2").Policy = api.PolicyGracefulRemove
	f.plan()
	f.node("n2").Policy = api.PolicyInService
	if f.plan(); !strings.Contains(f.lastReport(), "db-2 on n1 is removed") || strings.Contains(f.lastReport(), "db-1 on n2 is removed") {
		t.Error(f.lastReport())
	}
}

func TestStoppedReplicaRestartsForHandOver(t *testing.T) {
	f := onlyCopy(t)
	f.node("n2").Policy = api.PolicyQuiesce
	f.converge()
	f.node("n2").Disks[0].Policy, f.node("n2").Policy = api.DiskPolicyGracefulRemove, api.PolicyInService
	if f.converge(); f.node("n2").Disks[0].State != api.DiskDecommissioned || len(f.where("db")) != 1 {
		t.Error(f.lastReport())
	}
}

func TestNoRestartOnDepartingDisk(t *testing.T) {
	f := newFleet(t)
	f.want(moduleText("time", "1", ""))
	f.want(moduleText("volume", "1", ""))
	n := f.add("n1", 1, "")
	f.converge()
	n.Policy = api.PolicyQuiesce
	f.converge()
	was := f.targetNode("n1").Generation
	n.Policy, n.Disks[0].Policy = api.PolicyInService, api.DiskPolicyGracefulRemove
	f.converge()
	if is := f.targetNode("n1").Generation; is != was+1 || n.Disks[0].State != api.DiskDecommissioned { // one for its removal
		t.Errorf("generation %d → %d, disk state %s", was, is, n.Disks[0].State)
	}
}

// A stopped replica counts as running until the agent confirms.
func TestStoppingReplicaCountsAsRunning(t *testing.T) {
	f := newFleet(t)
	f.want(moduleText("one", "1", "2"))
	for _, n := range []string{"n1", "n2", "n3"} {
		f.add(n, 0, "")
	}
	f.plan()
	f.deploy()
	f.plan()
	on := f.where("one")
	f.node(on[0]).Registration = api.Disabled
	f.node(on[1]).Policy = api.PolicyGracefulRemove
	f.plan()
	f.node(on[0]).Policy = api.PolicyQuiesce
	f.plan()
	if f.plan(); !strings.Contains(f.lastReport(), "one-3 is pending") {
		t.Error(f.lastReport())
	}
}

func TestReplicaThatStopsInPlaceBlocksNothing(t *testing.T) {
	f := surgeFleet(t, "4")
	f.node("n1").Policy, f.node("n1").Claims = api.PolicyQuiesce, []string{"nomad"}
	for _, want := range []api.NodeState{api.NodeInService, api.NodeQuiesced} {
		f.converge()
		if got := f.node("n1").State; got != want {
			t.Fatalf("n1 is %s, want %s:\n%s", got, want, f.lastReport())
		}
		if len(f.report.Refused) > 0 || !strings.Contains(joinLines(f.report.Notes), "stays on n1 and stops for the drain") {
			t.Errorf("while n1 is %s:\n%s", want, f.lastReport())
		}
		f.node("n1").Claims = nil
	}
}

// A drain stops a replacement that holds data. The replica that it replaces must then stop in place, or
// the move and the drain would wait for each other.
func TestDrainDuringSurgeUpdate(t *testing.T) {
	const store = `{"module":"store","version":VERSION,"place":{"replicas":1},"moves":"surge",
		"ports":{"from":20000,"to":20003},"health":{"caught_up":"/caught-up"},"asks":{"durable_mib":1000},
		"resources":[{"file":{"path":"/srv/{{ placement.name }}","content":"VERSION"}}]}`
	for _, c := range []struct {
		name           string
		nodes          []string
		originalIsDown bool
	}{
		{"same node", []string{"n1"}, false},
		{"two nodes", []string{"n1", "n2"}, false},
		{"original is down", []string{"n1"}, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFleet(t)
			f.want(strings.ReplaceAll(store, "VERSION", "1"))
			for _, id := range c.nodes {
				f.add(id, 2, "")
			}
			f.converge()
			original := f.on("store", "n1").ID
			if c.originalIsDown {
				f.hosts["n1"].unhealthy[original] = "crashed"
				f.converge()
			}
			f.want(strings.ReplaceAll(store, "VERSION", "2"))
			f.plan()
			f.wantReport("it replaces store-1")

			for _, id := range c.nodes {
				f.node(id).Policy = api.PolicyQuiesce
			}
			f.converge()
			if got := f.node("n1").State; got != api.NodeQuiesced {
				t.Fatalf("n1 is %s:\n%s", got, f.lastReport())
			}
			if c.originalIsDown { // either replica may have the only good copy
				f.wantReport("it holds data and no other replica is up")
			}

			for _, id := range c.nodes {
				f.node(id).Policy = api.PolicyInService
			}
			f.converge()
			if on := f.where("store"); len(on) != 1 || f.on("store", on[0]).Version != 2 {
				t.Errorf("store is on %v:\n%s", on, f.lastReport())
			}
		})
	}
}
