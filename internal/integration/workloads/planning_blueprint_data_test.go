package workloads_test

import (
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
)

// A blueprint that ends the only copy of some data is refused, whoever produced it.
func TestTargetKeepsData(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		first := ChildBlueprint(nil, "b1", nodes, []string{"p1 placed"}, []string{"p2 placed"})
		first.Modules[0].Requests.DurableMiB = 1
		s.MustSetTarget(t, first)
		next := ChildBlueprint(first, "b2", nodes, []string{"p1 removed"}, []string{"p2 placed"})
		next.Modules = first.Modules
		WantErrorText(t, ErrorOf(s.Planning.AdvanceTarget(ctx, StartTime, Ada, next, api.PlanReport{}, time.Time{})), "gives up the data of web-p1")

		Must[api.BlueprintTarget](t)(s.At(StartTime, Ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: "manual change"}))
		o := planning.Override{Impacts: []api.Impact{{Module: "web", Ended: 1}}, Confirm: []string{"web"}}
		WantErrorText(t, ErrorOf(s.Planning.SetTargetManually(ctx, StartTime, Ada, next, api.PlanReport{}, o)), "gives up the data of web-p1")
		o.Impacts[0].AbandonsData = true
		Must[api.BlueprintEntry](t)(s.Planning.SetTargetManually(ctx, StartTime, Ada, next, api.PlanReport{}, o))
	})
}

// A blueprint that was planned before an expunge cannot count on the expunged copy.
func TestTargetCountsOnNoExpungedCopy(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		first := ChildBlueprint(nil, "b1", nodes, []string{"p1 placed"}, []string{"p2 placed"})
		first.Modules[0].Requests.DurableMiB = 1
		s.MustSetTarget(t, first)
		next := ChildBlueprint(first, "b2", nodes, []string{"p1 removed"}, []string{"p2 placed"})
		next.Modules = first.Modules

		expunge := api.ExpungeRequest{Confirm: Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[1])).ServerUUID, Reason: "stolen"}
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, nodes[1], expunge))
		WantErrorText(t, ErrorOf(s.Planning.AdvanceTarget(ctx, StartTime, Ada, next, api.PlanReport{}, time.Time{})), "which has been expunged")
	})
}
