package control

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/inventory"
)

func TestNodeStatusSummarizesReports(t *testing.T) {
	var n planning.FleetNode
	n.System.Pool = &inventory.Pool{Groups: []inventory.PoolGroup{{FaultTolerance: 1, Members: []inventory.PoolMember{{State: inventory.MemberOnline}, {State: inventory.MemberOffline}}}}}
	n.Report = &resource.Report{Outcome: resource.OutcomeFailed, Reverts: []resource.Revert{{Module: "ssh", Reason: "a typo"}}, Lines: []resource.Line{
		{Ref: "file:/a", Outcome: resource.OutcomeChanged}, {Ref: "file:/b", Outcome: resource.OutcomeFailed}, {Ref: "file:/c", Outcome: resource.OutcomeFailed}}}
	want := api.NodeStatus{Outcome: resource.OutcomeFailed, Cause: "file:/b", FailedResources: 2, Reverted: "reverted the change to module ssh: a typo", Pool: n.System.Pool.Health()}
	if got := addReports(api.NodeStatus{}, &n, time.Time{}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

// The planner ignores health without a generation, which blocks every rollout.
func TestNodeStatusFindsOutdatedAgent(t *testing.T) {
	now := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	for _, c := range []struct {
		capability int
		generation int64
		age        time.Duration
		want       bool
	}{{6, 0, time.Hour, true}, {7, 0, time.Second, false}, {7, 3, time.Hour, false}, {api.Capability, 0, time.Hour, false}} {
		var n planning.FleetNode
		n.Link, n.Report = &api.NodeLink{Capability: c.capability}, &resource.Report{Finished: now.Add(-c.age)}
		n.Health = []api.PlacementHealth{{Healthy: true, Generation: c.generation}}
		if got := addReports(api.NodeStatus{}, &n, now).AgentOutdated; got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
