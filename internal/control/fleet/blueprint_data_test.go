package fleet

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/store"
)

// A blueprint that ends the only copy of some data is refused, whoever produced it.
func TestTargetKeepsData(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		first := childBlueprint(nil, "b1", nodes, []string{"p1 placed"}, []string{"p2 placed"})
		first.Modules[0].Requests.DurableMiB = 1
		s.mustSetTarget(t, first)
		next := childBlueprint(first, "b2", nodes, []string{"p1 removed"}, []string{"p2 placed"})
		next.Modules = first.Modules
		wantErrorText(t, errorOf(s.Planning.AdvanceTarget(ctx, startTime, ada, next, api.PlanReport{})), "gives up the data of web-p1")

		must[api.BlueprintTarget](t)(s.At(startTime, ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: "manual change"}))
		o := store.Override{Impacts: []api.Impact{{Module: "web", Ended: 1}}, Confirm: []string{"web"}}
		wantErrorText(t, errorOf(s.Planning.SetTargetManually(ctx, startTime, ada, next, api.PlanReport{}, o)), "gives up the data of web-p1")
		o.Impacts[0].AbandonsData = true
		must[api.BlueprintEntry](t)(s.Planning.SetTargetManually(ctx, startTime, ada, next, api.PlanReport{}, o))
	})
}

// A blueprint that was planned before an expunge cannot count on the expunged copy.
func TestTargetCountsOnNoExpungedCopy(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		first := childBlueprint(nil, "b1", nodes, []string{"p1 placed"}, []string{"p2 placed"})
		first.Modules[0].Requests.DurableMiB = 1
		s.mustSetTarget(t, first)
		next := childBlueprint(first, "b2", nodes, []string{"p1 removed"}, []string{"p2 placed"})
		next.Modules = first.Modules

		expunge := api.ExpungeRequest{Confirm: must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[1])).ServerUUID, Reason: "stolen"}
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, nodes[1], expunge))
		wantErrorText(t, errorOf(s.Planning.AdvanceTarget(ctx, startTime, ada, next, api.PlanReport{})), "which has been expunged")
	})
}
