package planner_test

import (
	"slices"
	"testing"

	"muster.internal/api"
)

// Commands wait for a removal with this reason, so a node that cannot answer must not have it.
func TestRemovalIsPendingOnlyOnAReachableNode(t *testing.T) {
	f := appFleet(t, 2, "one", `"place":{"replicas":2}`)
	f.want(appModule(2, "one", `"place":{"replicas":1}`))
	f.plan()
	for _, isReachable := range []bool{true, false} {
		f.node("n2").Disconnected = !isReachable
		f.plan()
		isPending := slices.ContainsFunc(f.report.Waits, func(l api.PlanLine) bool { return l.Reason == api.PlanBeingRemoved })
		if isPending != isReachable {
			t.Errorf("reachable is %t, but pending is %t:\n%s", isReachable, isPending, f.lastReport())
		}
	}
}
