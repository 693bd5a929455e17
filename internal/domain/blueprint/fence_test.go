package blueprint_test

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

func TestOwnOrDesiredVersionMakesExclusive(t *testing.T) {
	var one, two, everywhere module.Module
	one.Place.Replicas, two.Place.Replicas = 1, 2
	everywhere.Place.EachNode, everywhere.Moves = true, module.Restart
	for name, c := range map[string]struct {
		own, next module.Module
		state     api.RolloutState
		want      bool
	}{
		"own version":     {one, two, api.RolloutHalted, true},
		"desired version": {two, one, api.RolloutHalted, true},
		"rolled back":     {two, one, api.RolloutRolledBack, false},
		"neither":         {two, two, api.RolloutHalted, false},
		"each node":       {everywhere, everywhere, api.RolloutHalted, false},
	} {
		c.own.Name, c.own.Version, c.next.Name, c.next.Version = "app", 1, "app", 2
		p := api.BlueprintPlacement{Version: 1, Since: 1}
		p.Name, p.Module, p.State = "app-1", "app", api.PlacementPlaced
		b := &api.Blueprint{
			Modules:  []module.Module{c.own, c.next},
			Rollouts: []api.Rollout{{Module: "app", State: c.state, From: api.Revision{Version: 1}, To: api.Revision{Version: 2}}},
			Nodes:    []api.BlueprintNode{{ID: "n1", Placements: []api.BlueprintPlacement{p}}},
		}
		running, rendered := blueprint.RunningExclusive(b, "n1") != "", blueprint.NewRenderer(b).IsExclusive(&p)
		if running != c.want || rendered != c.want {
			t.Errorf("%s: RunningExclusive %v, IsExclusive %v, want %v", name, running, rendered, c.want)
		}
	}
}
