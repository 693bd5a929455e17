package explain_test

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// TestFleet: what is said of a placement, a disk and a node, and which lines of a
// plan are about them.
func TestFleet(t *testing.T) {
	at := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	serving := func() api.NodeDetail {
		return api.NodeDetail{Node: api.Node{ID: "n1", Hostname: "web1", Policy: api.PolicyInService, State: api.NodeInService, Link: &api.NodeLink{Linked: true, CurrentGeneration: 4}}}
	}
	placed := func(state api.PlacementState, told *api.BlueprintPlacement) *api.PlacementDetail {
		return &api.PlacementDetail{PlacementRecord: api.PlacementRecord{Placement: api.Placement{ID: "p1", Module: "db", State: state}, NodeID: "n1", Name: "db-1", Version: 2, ChangedAt: at}, Target: told}
	}
	told := func(since, asOf int64, state api.PlacementState) *api.BlueprintPlacement {
		return &api.BlueprintPlacement{Placement: api.Placement{ID: "p1", State: state}, Since: since, AsOf: asOf}
	}
	goes := api.BlueprintTarget{Number: 3, ID: "b", Planning: true}
	away, gone, removing := serving(), serving(), serving()
	away.Link = &api.NodeLink{LastLinked: at, CurrentGeneration: 4}
	gone.Policy, gone.State, gone.Link = api.PolicyExpunged, api.NodeDecommissioned, nil
	gone.Expunged = &api.Expunged{At: at, By: "ada", Reason: "it burnt"}
	removing.Policy, removing.Manual, removing.Link = api.PolicyGracefulRemove, true, nil
	removing.Placements = []api.Placement{{ID: "p1", State: api.PlacementPlaced}, {ID: "p2", State: api.PlacementMoving}, {ID: "p3", State: api.PlacementPlaced}, {ID: "p4", State: api.PlacementRemoved}}
	held := told(0, 0, api.PlacementReserved)
	held.Held = true
	ready := told(1, 3, api.PlacementLost)
	ready.Ready = true
	untold := serving()
	untold.DeliveryFailure = &api.DeliveryFailure{NodeID: "n1", Generation: 5, Attempts: 3, RetryAt: at, Error: "its host is too old"}
	lost := placed(api.PlacementLost, nil)
	for i, c := range []api.HookCall{{State: api.HookDone, Attempts: 1, DoneAt: &at}, {State: api.HookGivenUp, Attempts: 30, Error: "h answers 503"}, {State: api.HookWaiting, RetryAt: &at}, {State: api.HookWaiting, RetryAt: &at, Attempts: 2, Error: "h does not answer"}} {
		c.ID, c.Receiver = "p1."+strconv.Itoa(i+1), "https://h"
		lost.Hooks = append(lost.Hooks, c)
	}
	disk := &api.NodeDisk{ID: "d1", NodeID: "n1", Disk: api.Disk{Serial: "S1"}, Policy: api.DiskPolicyGracefulRemove, State: api.DiskInService, Member: true}
	for _, c := range []struct {
		name string
		k    explain.Known
		want []string
	}{
		{"placed", explain.Known{Node: serving(), Placed: placed(api.PlacementPlaced, told(3, 0, api.PlacementPlaced)), Wanted: 2, Target: goes}, []string{
			"db-1 is placed since 2026-05-04T10:00:00Z, on node web1 (n1)", "its node is told of it since generation 3",
			"it has version 2 of module db, which is wanted", "the host of node web1 (n1) is linked, and holds generation 4"}},
		{"another version is wanted, its node is away, and planning stopped", explain.Known{Node: away, Placed: placed(api.PlacementReserved, held), Wanted: 3, Target: api.BlueprintTarget{SetBy: "ada", Reason: "an audit"}}, []string{
			"db-1 is reserved since 2026-05-04T10:00:00Z, on node web1 (n1)", "its room is kept, and its node is not told of it yet",
			"it has version 2 of module db, and version 3 is wanted",
			"the host of node web1 (n1) is away, and was linked last at 2026-05-04T10:00:00Z; muster never decides by itself that a node is gone for good: expunge it, or bring it back",
			"planning was stopped by ada: an audit; what comes next comes only once it goes on (muster blueprint enable)"}},
		{"leaving", explain.Known{Node: removing, Placed: placed(api.PlacementMoving, told(3, 0, api.PlacementMoving)), Target: goes}, []string{
			"db-1 is moving since 2026-05-04T10:00:00Z, on node web1 (n1)", "its node is told of it since generation 3",
			"it has version 2 of module db, of which no version is wanted: it leaves",
			"node web1 (n1) is in service, and is to leave in good order", "the host of node web1 (n1) was never linked: it hears nothing"}},
		{"not gone yet", explain.Known{Node: serving(), Placed: placed(api.PlacementRemoved, told(1, 3, api.PlacementRemoved)), Target: goes}, []string{
			"db-1 is removed since 2026-05-04T10:00:00Z, on node web1 (n1)", "its node is told of it no longer as of generation 3, and has not said yet that nothing of it is left",
			"the host of node web1 (n1) is linked, and holds generation 4"}},
		{"gone", explain.Known{Node: gone, Placed: placed(api.PlacementLost, ready), Target: goes}, []string{
			"db-1 is lost since 2026-05-04T10:00:00Z, on node web1 (n1)", "nothing of it is left on its node", "node web1 (n1) is decommissioned, and is expunged",
			"it was expunged by ada at 2026-05-04T10:00:00Z: it burnt; that its power is off was not verified"}},
		{"cleaned up after", explain.Known{Node: serving(), Placed: placed(api.PlacementRemoved, nil), Target: goes}, []string{
			"db-1 is removed since 2026-05-04T10:00:00Z, on node web1 (n1)", "the target does not know it any more: it has ended, and everything of it was cleaned up after",
			"the host of node web1 (n1) is linked, and holds generation 4"}},
		{"a disk", explain.Known{Node: serving(), Disk: disk, Target: goes, OnDisk: []api.PlacementRecord{{Name: "db-1", Disk: "d1"}, {Name: "db-2", Disk: "d2"}, {Name: "db-3", Disk: "d2", Transient: "d1"}}}, []string{
			"disk S1 (d1) of node web1 (n1) is in service, and is to leave in good order", "it is of its node's pool: nothing is placed on it alone", "on it: db-1, db-3",
			"the host of node web1 (n1) is linked, and holds generation 4"}},
		{"a node", explain.Known{Node: removing, Target: goes}, []string{"node web1 (n1) is in service, and is to leave in good order", "the host of node web1 (n1) was never linked: it hears nothing",
			"before it leaves, " + explain.GivesUp, "placements on it: 2 placed, 1 moving"}},
		{"could not be told", explain.Known{Node: untold, Target: goes, Last: &api.PlanRun{At: at}}, []string{"node web1 (n1) is in service, and is to serve", "the host of node web1 (n1) is linked, and holds generation 4",
			"node web1 (n1): it could not be told generation 5, tried 3 times: its host is too old; it is tried again at 2026-05-04T10:00:00Z", "nothing is placed on it",
			"the fleet was planned last at 2026-05-04T10:00:00Z: nothing was to be changed"}},
		{"its loss is told", explain.Known{Node: serving(), Placed: lost, Target: goes, Last: &api.PlanRun{At: at, Report: api.PlanReport{Blueprint: "b"}}}, []string{
			"db-1 is lost since 2026-05-04T10:00:00Z, on node web1 (n1)", "the target does not know it any more: it has ended, and everything of it was cleaned up after",
			"https://h is told that it is lost (call p1.1), and took it at 2026-05-04T10:00:00Z, called once",
			"https://h is told that it is lost (call p1.2), and was given up, called 30 times: h answers 503; tell it by hand",
			"https://h is told that it is lost (call p1.3), and is called next",
			"https://h is told that it is lost (call p1.4), called 2 times: h does not answer; it is called again at 2026-05-04T10:00:00Z",
			"the host of node web1 (n1) is linked, and holds generation 4", "the fleet was planned last at 2026-05-04T10:00:00Z: blueprint b was made"}},
		{"an empty node", explain.Known{Node: serving(), Target: goes}, []string{"node web1 (n1) is in service, and is to serve", "the host of node web1 (n1) is linked, and holds generation 4", "nothing is placed on it"}},
	} {
		if diff := cmp.Diff(c.want, explain.Fleet(c.k).Status); diff != "" {
			t.Errorf("%s:\n%s", c.name, diff)
		}
	}

	dry := api.PlanReport{Done: []api.PlanLine{{Text: "node", Node: "n1"}, {Text: "placement", Node: "n1", Placement: "p1", Module: "db", Disk: "d1"}, {Text: "other", Node: "n2", Placement: "p2", Module: "db"}},
		Waits: []api.PlanLine{{Text: "module", Module: "db"}, {Text: "module here", Module: "db", Node: "n1"}, {Text: "module there", Module: "db", Node: "n2"}}}
	for name, want := range map[string][]string{"placement": {"placement", "module", "module here"}, "disk": {"placement"}, "node": {"node", "placement", "module here", "just started"}} {
		k := explain.Known{Node: serving(), Target: goes, Dry: dry}
		switch name {
		case "placement":
			k.Placed = placed(api.PlacementPlaced, nil)
		case "disk":
			k.Disk = disk
		}
		k.Last = &api.PlanRun{At: at, Report: api.PlanReport{Waits: append([]api.PlanLine{{Text: "just started", Node: "n1"}}, dry.Waits...)}}
		var got []string
		x := explain.Fleet(k)
		for _, l := range append(x.Next, x.Waits...) {
			got = append(got, l.Text)
		}
		if diff := cmp.Diff(want, got); diff != "" || string(x.Kind) != name {
			t.Errorf("%s %s:\n%s", name, x.Kind, diff)
		}
	}
}

// TestFirstLink: whatever is of a node that never spoke waits for that, and it is
// said what can be done; one that is no more waits for nothing.
func TestFirstLink(t *testing.T) {
	n := api.NodeDetail{Node: api.Node{ID: "n1", ServerUUID: "u1", Hostname: "web1", Policy: api.PolicyInService, State: api.NodeInService}}
	gone, expunged, linked := n, n, n
	gone.State, expunged.Policy, linked.Link = api.NodeDecommissioned, api.PolicyExpunged, &api.NodeLink{}
	const waits = "node web1 (n1) waits for its host's first link; until then nothing is known of what it holds, and it is told nothing: see that muster-host runs there and reaches the control plane, and how far its registration is (muster registration show u1); a machine that never comes is expunged (muster node expunge n1)"
	for _, c := range []struct {
		name string
		k    explain.Known
		want []api.PlanLine
	}{
		{"a node", explain.Known{Node: n}, []api.PlanLine{{Node: "n1", Text: waits}}},
		{"its disk", explain.Known{Node: n, Disk: &api.NodeDisk{ID: "d1"}}, []api.PlanLine{{Node: "n1", Text: waits}}},
		{"it is gone", explain.Known{Node: gone}, nil},
		{"it is expunged", explain.Known{Node: expunged}, nil},
		{"it spoke once", explain.Known{Node: linked}, nil},
	} {
		if diff := cmp.Diff(c.want, explain.Fleet(c.k).Waits); diff != "" {
			t.Errorf("%s:\n%s", c.name, diff)
		}
	}
}

// TestWhatHasLeft: nothing is wanted of it any more, and nothing advised.
func TestWhatHasLeft(t *testing.T) {
	left := api.NodeDetail{Node: api.Node{ID: "n1", Policy: api.PolicyGracefulRemove, State: api.NodeDecommissioned, Manual: true}, Disks: []api.NodeDisk{{ID: "d2", Member: true}}}
	deleted, serving := left, left
	deleted.Policy = api.PolicyExpunged
	serving.Policy, serving.State = api.PolicyInService, api.NodeInService
	disk := &api.NodeDisk{ID: "d1", Policy: api.DiskPolicyExpunged, State: api.DiskDecommissioned, Member: true, ReplacedBy: "d2"}
	machine := func(s api.BootState) api.Explanation {
		return explain.Machine(explain.KnownMachine{Registration: &api.Registration{State: api.Disabled}, State: lifecycle.State{Boots: []lifecycle.Boot{{State: s, Bound: lifecycle.BoundHere}}}})
	}
	for _, c := range []struct {
		x           api.Explanation
		says, never string
	}{
		{explain.Fleet(explain.Known{Node: serving}), "hand-over", "was declared"},
		{explain.Fleet(explain.Known{Node: left}), "left in good order", "hand-over"},
		{explain.Fleet(explain.Known{Node: deleted}), "no tombstone", "expunged"},
		{explain.Fleet(explain.Known{Node: left, Disk: disk}), "was of its node's pool", "expunged"},
		{explain.Fleet(explain.Known{Node: left, Disk: disk}), "took its place", "is to"},
		{machine(api.Enrolled), "still boots", "held"},
		{machine(api.BootDecommissioned), "disabled", "still boots"},
	} {
		if got := strings.Join(c.x.Status, "\n"); !strings.Contains(got, c.says) || strings.Contains(got, c.never) {
			t.Errorf("want %q without %q:\n%s", c.says, c.never, got)
		}
	}
}
