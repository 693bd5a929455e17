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

// Commands keep waiting after a refusal with this reason, so a lasting shortage must not have it.
func TestShortageMayPassOnlyWhileANodeIsNotReady(t *testing.T) {
	f := appFleet(t, 2, "one", `"place":{"replicas":2}`)
	expect := func(when string, want api.PlanReason) {
		t.Helper()
		f.plan()
		if len(f.report.Refused) != 1 || f.report.Refused[0].Reason != want {
			t.Errorf("%s: want one refusal with the reason %q, got %+v", when, want, f.report.Refused)
		}
	}
	f.want(appModule(2, "one", `"place":{"replicas":1}`))
	f.plan()
	f.want(appModule(3, "one", `"place":{"replicas":3}`))
	expect("while a replica is being removed", api.PlanNodeNotReady)
	f.converge()
	expect("with too few nodes", "")
	f.add("n3", 0, "")
	expect("while a node initializes", api.PlanNodeNotReady)
}

func TestUpdateThatNeedsASpareNodeMayPassWhileANodeInitializes(t *testing.T) {
	const fields = `"place":{"replicas":1},"moves":"surge"`
	f := appFleet(t, 1, "one", fields)
	f.want(appModule(2, "two", fields))
	f.add("n2", 0, "")
	f.plan()
	if len(f.report.Refused) != 1 || f.report.Refused[0].Reason != api.PlanNodeNotReady {
		t.Errorf("want one refusal with the reason %q, got %+v", api.PlanNodeNotReady, f.report.Refused)
	}
}
