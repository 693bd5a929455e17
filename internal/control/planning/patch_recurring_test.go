package planning

import (
	"slices"
	"testing"

	"muster.internal/api"
)

func TestRecurringPatchIsKeptWhileItExplainsANode(t *testing.T) {
	leftAlone := func(id string) api.RolloutNode {
		return api.RolloutNode{ID: id, Step: api.RebootSkipped, Difference: []string{"vm:foreign"}}
	}
	all := []api.Rollout{{
		Kind: api.RolloutReboot, State: api.RolloutCompleted, Recurring: true, Patch: &api.Patch{},
		Nodes: []api.RolloutNode{leftAlone("a"), leftAlone("b")},
	}}
	start := func(node string, patch *api.Patch, want ...string) {
		t.Helper()
		var err error
		all, err = makeRoomForReboot(all, &api.Rollout{Patch: patch, Nodes: []api.RolloutNode{{ID: node}}})
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, r := range all {
			for _, n := range r.Nodes {
				if len(n.Difference) > 0 {
					got = append(got, n.ID)
				}
			}
		}
		if !slices.Equal(got, want) {
			t.Fatalf("after a rollout on %s, %v are left alone, want %v", node, got, want)
		}
	}
	start("a", nil, "a", "b")
	start("a", &api.Patch{}, "b")
	start("b", &api.Patch{})
	if len(all) != 0 {
		t.Errorf("kept %+v", all)
	}
}
