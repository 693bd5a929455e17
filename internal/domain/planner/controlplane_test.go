package planner_test

import (
	"slices"
	"testing"
)

func TestControlPlaneRunsOnlyOnKeyHolders(t *testing.T) {
	f := newFleet(t)
	for _, id := range []string{"n1", "n2", "n3", "n4"} {
		f.add(id, 0, "").KeyHolder = id == "n2" || id == "n4"
	}
	expect := func(nodes ...string) {
		t.Helper()
		if f.converge(); !slices.Equal(f.where("plane"), nodes) {
			t.Fatalf("the replicas are on %v, want %v\n%s", f.where("plane"), nodes, f.lastReport())
		}
	}
	f.want(`{"module":"plane","version":1,"place":{"replicas":2,"control_plane":true},"resources":[{"service":{"name":"musterd"}}]}`)
	expect("n2", "n4")
	f.node("n2").KeyHolder = false
	expect("n2", "n4") // until it can be replaced
	f.expectReport("not allowed the master key")
	f.node("n3").KeyHolder = true
	expect("n3", "n4")
}
