package configcmd

import (
	"testing"

	"muster.internal/api"
)

func TestHasOldValues(t *testing.T) {
	for _, c := range []struct {
		name   string
		state  api.PlacementState
		inputs map[string]string
		want   bool
	}{
		{"the restart waits", api.PlacementPlaced, map[string]string{"values.size": "1"}, true},
		{"it has restarted", api.PlacementPlaced, map[string]string{"values.size": "2"}, false},
		{"another input differs", api.PlacementPlaced, map[string]string{"node.address": "192.0.2.1"}, false},
		{"it was removed", api.PlacementRemoved, map[string]string{"values.size": "1"}, false},
	} {
		placement := api.BlueprintPlacement{Inputs: c.inputs}
		placement.State = c.state
		n := api.BlueprintNode{Variables: map[string]string{"values.size": "2"}, Placements: []api.BlueprintPlacement{placement}}
		if got := hasOldValues(n); got != c.want {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}
