package control

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/status"
	"muster.internal/internal/domain/inventory"
)

func TestNodeStatusSummarizesReports(t *testing.T) {
	var n planning.FleetNode
	n.System.Pool = &inventory.Pool{Groups: []inventory.PoolGroup{{FaultTolerance: 1, Members: []inventory.PoolMember{{State: inventory.MemberOnline}, {State: inventory.MemberOffline}}}}}
	n.Report = &resource.Report{Outcome: resource.OutcomeFailed, Reverts: []resource.Revert{{Module: "ssh", Reason: "a typo"}}, Lines: []resource.Line{
		{Ref: "file:/a", Outcome: resource.OutcomeChanged}, {Ref: "file:/b", Outcome: resource.OutcomeFailed}, {Ref: "file:/c", Outcome: resource.OutcomeFailed}}}
	want := api.NodeStatus{Outcome: resource.OutcomeFailed, Cause: "file:/b", FailedResources: 2, Reverted: "reverted the change to module ssh: a typo", Pool: n.System.Pool.Health()}
	if got := status.AddReports(api.NodeStatus{}, &n); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
