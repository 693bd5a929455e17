package planner_test

import (
	"slices"
	"testing"
	"time"

	"muster.internal/api"
)

// A scale-down must also remove replicas that have to leave their nodes and have nowhere to go. As
// always, a stopped replica goes before one that serves.
func TestScaleDownRemovesReplicasThatCannotMove(t *testing.T) {
	f := appFleet(t, 3, "one", `"place":{"replicas":3}`)
	f.node("n1").Policy = api.PolicyQuiesce
	f.node("n2").Policy = api.PolicyGracefulRemove
	f.converge()
	if f.on("app", "n1") == nil {
		t.Fatalf("the drain did not keep its replica:\n%s", f.lastReport())
	}

	f.want(appModule(2, "one", `"place":{"replicas":2}`))
	f.converge()
	if p := f.on("app", "n1"); p != nil {
		t.Fatalf("the surplus replica %s is still on n1:\n%s", p.Name, f.lastReport())
	}
	if got := f.where("app"); !slices.Equal(got, []string{"n2", "n3"}) {
		t.Errorf("app runs on %v, want n2 and n3", got)
	}
	f.wantReport("must leave n2")
}

// A stopped replica has to run for its evacuation, but an exclusive module must not run more copies
// than it has replicas. Only an operator can resolve that.
func TestScaleDownIsRefusedIfAnEvacuationCannotStart(t *testing.T) {
	const one, two = `{"replicas":1},"moves":"restart"`, `{"replicas":2},"moves":"restart"`
	f := newStoreFleet(t, two)
	nodes := f.where("store")
	stopped := f.node(nodes[1])
	stopped.Policy = api.PolicyQuiesce
	f.converge()
	f.want(storeModule(2, one))
	f.converge()
	stopped.Policy = api.PolicyInService
	f.converge()
	if len(f.report.Refused) != 1 || !isBlockedEvacuation(f.report.Refused[0]) {
		t.Fatalf("the report does not refuse the evacuation:\n%s", f.lastReport())
	}
	if got := f.where("store"); !slices.Equal(got, nodes[:1]) {
		t.Fatalf("store runs on %v, want %v", got, nodes[:1])
	}

	// Follow the advice of the refusal.
	f.want(storeModule(3, two))
	f.converge()
	f.want(storeModule(4, one))
	f.converge()
	if len(f.where("store")) != 1 || len(f.app.forgotten) != 1 || f.lastReport() != "" {
		t.Errorf("store runs on %v, and has forgotten %v:\n%s", f.where("store"), f.app.forgotten, f.lastReport())
	}
}

// A single replica has a minimum of 0, so the budget alone would let every other replica go.
func TestScaleDownKeepsAReplicaThatAnswers(t *testing.T) {
	for _, dead := range []string{"n1", "n2", "n3"} {
		f := appFleet(t, 3, "one", `"place":{"replicas":3}`)
		f.node(dead).Seen.Age = time.Minute // its last report says that the replica is healthy
		f.want(appModule(2, "one", `"place":{"replicas":1}`))
		f.plan()
		if !slices.ContainsFunc(f.where("app"), func(node string) bool { return node != dead }) {
			t.Fatalf("only the replica on the silent node %s is left:\n%s", dead, f.lastReport())
		}

		f.node(dead).Disconnected = true
		f.converge()
		if got := f.where("app"); len(got) != 1 || got[0] == dead {
			t.Errorf("with %s dead, app runs on %v:\n%s", dead, got, f.lastReport())
		}
	}
}

// With two replicas left, the minimum is 1, which one healthy replica beside a dead one would meet.
func TestScaleDownDoesNotKeepADeadReplicaInPlaceOfAHealthyOne(t *testing.T) {
	for _, dead := range []string{"n1", "n2", "n3"} {
		healthy := slices.DeleteFunc([]string{"n1", "n2", "n3"}, func(node string) bool { return node == dead })

		f := appFleet(t, 3, "one", `"place":{"replicas":3}`)
		f.node(dead).Seen.Age = time.Minute // its last report says that the replica is healthy
		f.want(appModule(2, "one", `"place":{"replicas":2}`))
		f.plan()
		f.node(dead).Disconnected = true
		for _, node := range healthy {
			if !slices.Contains(f.where("app"), node) {
				t.Fatalf("with %s silent, the replica on %s was removed:\n%s", dead, node, f.lastReport())
			}
		}
		f.converge()
		if got := f.where("app"); !slices.Equal(got, healthy) {
			t.Errorf("with %s dead, app runs on %v:\n%s", dead, got, f.lastReport())
		}

		f = appFleet(t, 3, "one", `"place":{"replicas":3}`)
		f.node(dead).Seen.Placements[0].Failing = true
		f.want(appModule(2, "one", `"place":{"replicas":2}`))
		f.plan()
		if got := f.where("app"); !slices.Equal(got, healthy) {
			t.Errorf("after a failed probe on %s, app runs on %v:\n%s", dead, got, f.lastReport())
		}
	}
}
