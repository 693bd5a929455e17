package modulecmd

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
)

// A removedFleet has one placement, which has been taken out of its node's declaration.
type removedFleet struct {
	api.Fleet
	confirmed bool
}

func (removedFleet) Placements(context.Context, api.PlacementFilter) (api.Page[api.PlacementRecord], error) {
	return api.Page[api.PlacementRecord]{}, nil
}

func (f removedFleet) Blueprint(context.Context, string) (d api.BlueprintDetail, err error) {
	var p api.BlueprintPlacement
	p.Module, p.State, p.RunState = "web", api.PlacementRemoved, api.RunRemoving
	if f.confirmed {
		p.RunState = api.RunGone
	}
	d.Blueprint.Nodes = []api.BlueprintNode{{ID: "n1", Placements: []api.BlueprintPlacement{p}}}
	return d, nil
}

func (removedFleet) Explain(context.Context, api.Subject, string) (api.Explanation, error) {
	return api.Explanation{Waits: []api.PlanLine{{Text: "its state is unknown"}}}, nil
}

func TestModuleRemovalWaitsForAgents(t *testing.T) {
	for _, confirmed := range []bool{false, true} {
		pending, err := ModuleIsRemoved(removedFleet{confirmed: confirmed}, "web")(t.Context())
		if err != nil || (pending == "") != confirmed {
			t.Errorf("confirmed = %t: waiting for %q, %v", confirmed, pending, err)
		}
		if !confirmed && !strings.HasSuffix(pending, "its state is unknown") {
			t.Errorf("the wait %q lacks its cause", pending)
		}
	}
}
