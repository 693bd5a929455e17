package status

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/work"
)

func TestOnlyAModuleWithoutPlacementsIsGivenUp(t *testing.T) {
	for _, c := range []struct {
		module string
		policy api.NodePolicy
		want   string
	}{
		{"app", api.PolicyNoProvision, "it is pending; to end the cordon, run muster machine uncordon web01"},
		{"app", api.PolicyInService, "it is pending"},
		{"new", api.PolicyInService, "it is pending; to give up the module, run muster module rm new"},
	} {
		f, r := healthyFleet(2)
		r.Nodes[0].Policy, f.Health.Modules[c.module] = c.policy, api.ModuleStatus{}
		f.Waits = []api.PlanLine{{Node: "n1", Module: c.module, Text: "it is pending", Since: now.Add(-work.LongWait)}}
		items := New(f, r).Status(api.StatusFilter{}).Attention
		if !slices.ContainsFunc(items, func(i api.AttentionItem) bool { return strings.HasSuffix(i.Message, c.want) }) {
			t.Errorf("%s on a node that is %s: got %+v, want %q", c.module, c.policy, items, c.want)
		}
	}
}
