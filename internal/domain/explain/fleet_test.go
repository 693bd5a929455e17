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

// TestFleet checks the status lines for placements, disks and nodes, and the selection
// of plan lines.
func TestFleet(t *testing.T) {
	at := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	serving := func() api.NodeDetail {
		return api.NodeDetail{Node: api.Node{ID: "n1", Hostname: "web1", Policy: api.PolicyInService, State: api.NodeInService, Link: &api.NodeLink{Linked: true, CurrentGeneration: 4}}}
	}
	placed := func(state api.PlacementState, target *api.BlueprintPlacement) *api.PlacementDetail {
		return &api.PlacementDetail{PlacementRecord: api.PlacementRecord{Placement: api.Placement{ID: "p1", Module: "db", State: state}, NodeID: "n1", Name: "db-1", Version: 2, ChangedAt: at}, Target: target}
	}
	target := func(since, asOf int64, state api.PlacementState) *api.BlueprintPlacement {
		return &api.BlueprintPlacement{Placement: api.Placement{ID: "p1", State: state}, Since: since, AsOf: asOf}
	}
	goes := api.BlueprintTarget{Number: 3, ID: "b", Planning: true}
	away, gone, removing := serving(), serving(), serving()
	away.Link = &api.NodeLink{LastLinked: at, CurrentGeneration: 4}
	gone.Policy, gone.State, gone.Link = api.PolicyExpunged, api.NodeDecommissioned, nil
	gone.Expunged = &api.Expunged{At: at, By: "ada", Reason: "it burnt"}
	removing.Policy, removing.Link = api.PolicyGracefulRemove, nil
	removing.Placements = []api.Placement{{ID: "p1", State: api.PlacementPlaced}, {ID: "p2", State: api.PlacementMoving}, {ID: "p3", State: api.PlacementPlaced}, {ID: "p4", State: api.PlacementRemoved}}
	suspended := target(0, 0, api.PlacementReserved)
	suspended.RunState = api.RunUnstarted
	ready := target(1, 3, api.PlacementLost)
	ready.RunState = api.RunGone
	untold := serving()
	untold.DeliveryFailure = &api.DeliveryFailure{NodeID: "n1", Generation: 5, Attempts: 3, RetryAt: at, Error: "the agent is too old"}
	lost := placed(api.PlacementLost, nil)
	for i, c := range []api.HookCall{{State: api.HookDone, Attempts: 1, DoneAt: &at}, {State: api.HookGivenUp, Attempts: 30, Error: "h answers 503"}, {State: api.HookWaiting, RetryAt: &at}, {State: api.HookWaiting, RetryAt: &at, Attempts: 2, Error: "h does not answer"}} {
		c.ID, c.Receiver = "p1."+strconv.Itoa(i+1), "https://h"
		lost.Hooks = append(lost.Hooks, c)
	}
	missing := &api.NodeDisk{ID: "d2", Disk: api.Disk{Serial: "S2"}, Policy: api.DiskPolicyInService, State: api.DiskInService, MissingSince: &at}
	disk := &api.NodeDisk{ID: "d1", NodeID: "n1", Disk: api.Disk{Serial: "S1"}, Policy: api.DiskPolicyGracefulRemove, State: api.DiskInService, Member: true}
	for _, c := range []struct {
		name string
		k    explain.FleetInput
		want []string
	}{
		{"placed", explain.FleetInput{Node: serving(), Placed: placed(api.PlacementPlaced, target(3, 0, api.PlacementPlaced)), DesiredVersion: 2, Target: goes}, []string{
			"db-1 has been placed since 2026-05-04T10:00:00Z on node web1 (n1)", "it is in its node's declaration",
			"it has the desired version 2 of module db", "the agent on node web1 (n1) is connected"}},
		{"outdated, disconnected, planning paused", explain.FleetInput{Node: away, Placed: placed(api.PlacementReserved, suspended), DesiredVersion: 3, Target: api.BlueprintTarget{SetBy: "ada", Reason: "an audit"}}, []string{
			"db-1 has been reserved since 2026-05-04T10:00:00Z on node web1 (n1)", "its capacity is reserved, but it is not in its node's declaration yet",
			"it has version 2 of module db; the desired version is 3",
			"the agent on node web1 (n1) is disconnected (last connected at 2026-05-04T10:00:00Z); muster never assumes that a node is permanently lost, so reconnect it or expunge it",
			"planning was paused by ada: an audit; no further changes are made until it is resumed (muster admin blueprint enable)"}},
		{"leaving", explain.FleetInput{Node: removing, Placed: placed(api.PlacementMoving, target(3, 0, api.PlacementMoving)), Target: goes}, []string{
			"db-1 has been moving since 2026-05-04T10:00:00Z on node web1 (n1)", "it is in its node's declaration",
			"it has version 2 of module db, which has no desired version, so it will be removed",
			"node web1 (n1) is in service (policy graceful_remove)", "the agent on node web1 (n1) has never connected"}},
		{"not gone yet", explain.FleetInput{Node: serving(), Placed: placed(api.PlacementRemoved, target(1, 3, api.PlacementRemoved)), Target: goes}, []string{
			"db-1 has been removed since 2026-05-04T10:00:00Z on node web1 (n1)", "it was removed from its node's declaration; the agent has not confirmed the removal yet",
			"the agent on node web1 (n1) is connected"}},
		{"gone", explain.FleetInput{Node: gone, Placed: placed(api.PlacementLost, ready), Target: goes}, []string{
			"db-1 has been lost since 2026-05-04T10:00:00Z on node web1 (n1)", "it has been fully removed from its node", "node web1 (n1) is decommissioned (policy expunged)",
			"it was expunged by ada at 2026-05-04T10:00:00Z: it burnt; there is no evidence that its workloads have stopped"}},
		{"cleaned up", explain.FleetInput{Node: serving(), Placed: placed(api.PlacementRemoved, nil), Target: goes}, []string{
			"db-1 has been removed since 2026-05-04T10:00:00Z on node web1 (n1)", "it has ended and been cleaned up",
			"the agent on node web1 (n1) is connected"}},
		{"a disk", explain.FleetInput{Node: serving(), Disk: disk, Target: goes, OnDisk: []api.PlacementRecord{{Name: "db-1", Disk: "d1"}, {Name: "db-2", Disk: "d2"}, {Name: "db-3", Disk: "d2", Transient: "d1"}}}, []string{
			"disk S1 of node web1 (n1) is in service (policy graceful_remove)", "it is a member of its node's pool and gets no placements of its own", "placements: db-1, db-3",
			"the agent on node web1 (n1) is connected"}},
		{"a node", explain.FleetInput{Node: removing, OwnResources: 1, Target: goes}, []string{"node web1 (n1) is in service (policy graceful_remove)", "the agent on node web1 (n1) has never connected",
			"before it is decommissioned, " + explain.OwnRemoval, "placements: 2 placed, 1 moving"}},
		{"delivery failure", explain.FleetInput{Node: untold, Target: goes, Last: &api.PlanRun{At: at}}, []string{"node web1 (n1) is in service (policy in_service)", "the agent on node web1 (n1) is connected",
			"node web1 (n1): cannot deliver its newest configuration (tried 3 times): the agent is too old; next attempt at 2026-05-04T10:00:00Z", "it has no placements"}},
		{"webhooks for a lost placement", explain.FleetInput{Node: serving(), Placed: lost, Target: goes, Last: &api.PlanRun{At: at, Report: api.PlanReport{Blueprint: "b"}}}, []string{
			"db-1 has been lost since 2026-05-04T10:00:00Z on node web1 (n1)", "it has ended and been cleaned up",
			"hook call to https://h about its loss (call p1.1): delivered at 2026-05-04T10:00:00Z, tried once",
			"hook call to https://h about its loss (call p1.2): abandoned, tried 30 times: h answers 503; notify the receiver manually",
			"hook call to https://h about its loss (call p1.3): pending",
			"hook call to https://h about its loss (call p1.4): tried 2 times: h does not answer; next attempt at 2026-05-04T10:00:00Z",
			"the agent on node web1 (n1) is connected"}},
		{"a node that is behind", explain.FleetInput{Node: serving(), Unapplied: true, Target: goes}, []string{"node web1 (n1) is in service (policy in_service)",
			"the agent on node web1 (n1) is connected, but has not applied its newest configuration", "it has no placements"}},
		{"a missing disk", explain.FleetInput{Node: serving(), Disk: missing, Target: goes}, []string{"disk S2 of node web1 (n1) is in service (policy in_service)",
			"it is missing: its node has not seen it since 2026-05-04T10:00:00Z", "the agent on node web1 (n1) is connected"}},
		{"an empty node", explain.FleetInput{Node: serving(), Target: goes}, []string{"node web1 (n1) is in service (policy in_service)", "the agent on node web1 (n1) is connected", "it has no placements"}},
	} {
		if diff := cmp.Diff(c.want, explain.Fleet(c.k).Status); diff != "" {
			t.Errorf("%s:\n%s", c.name, diff)
		}
	}

	dry := api.PlanReport{Done: []api.PlanLine{{Text: "node", Node: "n1"}, {Text: "placement", Node: "n1", Placement: "p1", Module: "db", Disk: "d1"}, {Text: "other", Node: "n2", Placement: "p2", Module: "db"}},
		Waits: []api.PlanLine{{Text: "module", Module: "db"}, {Text: "module here", Module: "db", Node: "n1"}, {Text: "module there", Module: "db", Node: "n2"}}}
	for name, want := range map[string][]string{"placement": {"placement", "module", "module here"}, "disk": {"placement"}, "node": {"node", "placement", "module here", "just started"}} {
		k := explain.FleetInput{Node: serving(), Target: goes, Preview: dry}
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

// A node whose agent has never connected, and its disks, show a wait with advice. A
// removed node does not.
func TestNeverConnected(t *testing.T) {
	n := api.NodeDetail{Node: api.Node{ID: "n1", ServerUUID: "u1", Hostname: "web1", Policy: api.PolicyInService, State: api.NodeInService}}
	gone, expunged, linked := n, n, n
	gone.State, expunged.Policy, linked.Link = api.NodeDecommissioned, api.PolicyExpunged, &api.NodeLink{}
	const waits = "node web1 (n1) is waiting for its agent to connect for the first time and gets no declaration until then; after a setup, see how far its reboot has come (muster boot explain web1); check that muster-host is running and can reach the control plane, and check the registration (muster machine show web1); if the machine will never connect, expunge it (muster machine expunge web1)"
	for _, c := range []struct {
		name string
		k    explain.FleetInput
		want []api.PlanLine
	}{
		{"a node", explain.FleetInput{Node: n}, []api.PlanLine{{Node: "n1", Text: waits}}},
		{"its disk", explain.FleetInput{Node: n, Disk: &api.NodeDisk{ID: "d1"}}, []api.PlanLine{{Node: "n1", Text: waits}}},
		{"decommissioned", explain.FleetInput{Node: gone}, nil},
		{"expunged", explain.FleetInput{Node: expunged}, nil},
		{"connected before", explain.FleetInput{Node: linked}, nil},
	} {
		if diff := cmp.Diff(c.want, explain.Fleet(c.k).Waits); diff != "" {
			t.Errorf("%s:\n%s", c.name, diff)
		}
	}
}

// Decommissioned objects are described without a policy or advice.
func TestDecommissionedObjects(t *testing.T) {
	left := api.NodeDetail{Node: api.Node{ID: "n1", Policy: api.PolicyGracefulRemove, State: api.NodeDecommissioned}, Disks: []api.NodeDisk{{ID: "d2", Member: true}}}
	deleted, serving := left, left
	deleted.Policy = api.PolicyExpunged
	serving.Policy, serving.State = api.PolicyInService, api.NodeInService
	disk := &api.NodeDisk{ID: "d1", Policy: api.DiskPolicyExpunged, State: api.DiskDecommissioned, Member: true, ReplacedBy: "d2"}
	machine := func(s api.BootState) api.Explanation {
		return explain.Machine(explain.MachineInput{Registration: &api.Registration{State: api.Disabled}, State: lifecycle.State{Boots: []lifecycle.Boot{{State: s, Bound: lifecycle.BoundHere}}}})
	}
	for _, c := range []struct {
		x           api.Explanation
		says, never string
	}{
		{explain.Fleet(explain.FleetInput{Node: serving, OwnResources: 2}), "own declaration has 2 resources", "may remain"},
		{explain.Fleet(explain.FleetInput{Node: left, OwnResources: 2}), "removed gracefully", "own declaration has"},
		{explain.Fleet(explain.FleetInput{Node: deleted}), "no tombstone", "expunged"},
		{explain.Fleet(explain.FleetInput{Node: left, Disk: disk}), "was a member of its node's pool", "expunged"},
		{explain.Fleet(explain.FleetInput{Node: left, Disk: disk}), "replaced it", "will replace"},
		{machine(api.Enrolled), "still boots", "held"},
		{machine(api.BootDecommissioned), "disabled", "still boots"},
	} {
		if got := strings.Join(c.x.Status, "\n"); !strings.Contains(got, c.says) || strings.Contains(got, c.never) {
			t.Errorf("want %q without %q:\n%s", c.says, c.never, got)
		}
	}
}

func TestLinesExceptIgnoresWhenAWaitBegan(t *testing.T) {
	began := time.Unix(1, 0)
	last := []api.PlanLine{{Text: "still waiting", Since: began}, {Text: "no longer waiting", Since: began}}
	if diff := cmp.Diff(last[1:], explain.LinesExcept(last, []api.PlanLine{{Text: "still waiting"}})); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}
