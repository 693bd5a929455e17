package planner_test

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// fullFleet has a replica of web on each of its two nodes, so neither replica can move.
func fullFleet(t *testing.T) *fleet {
	f := newFleet(t)
	f.add("n1", 1, "")
	f.add("n2", 1, "")
	f.want(`{"module":"web","version":1,"place":{"replicas":2},"resources":[{"service":{"name":"web"}}]}`)
	f.converge()
	return f
}

func TestBlockedOnlyIfTheOperationWaits(t *testing.T) {
	n1 := []string{"n1"}
	for name, c := range map[string]struct {
		change  planner.WhatIf
		blocked bool
		says    string
	}{
		"reboot":      {planner.WhatIf{Event: planner.WhatIfReboot, Nodes: n1}, false, "stops during the reboot, because no other node has room"},
		"two reboots": {planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{"n2", "n1"}}, false, "web: stops on n1, n2;"},
		"patch":       {planner.WhatIf{Event: planner.WhatIfReboot, Nodes: n1, Patch: new(api.Patch)}, false, "stops during the patch, because"},
		"drain":       {planner.WhatIf{Event: lifecycle.Quiesce, Nodes: n1}, false, "stops during the drain, because"},
		"cordon":      {planner.WhatIf{Event: lifecycle.NoProvision, Nodes: n1}, false, ""},
		"power":       {planner.WhatIf{Event: planner.WhatIfCutPower, Nodes: n1, Force: true}, false, ""},
		"expunge":     {planner.WhatIf{Event: lifecycle.Expunge, Nodes: n1, ConfirmOff: true}, false, "afterwards: web has 1/2 replicas"},
		"labels":      {planner.WhatIf{Nodes: n1, Labels: map[string]api.LabelChange{"n1": {Set: map[string]string{"a": "b"}}}}, false, ""},
		"rm":          {planner.WhatIf{RemoveModules: []string{"web"}}, false, ""},
		"remove":      {planner.WhatIf{Event: lifecycle.GracefulRemove, Nodes: n1}, true, "blocked: the removal of node n1 will wait"},
		"two drains": {planner.WhatIf{Event: lifecycle.Quiesce, Nodes: []string{"n2", "n1"}}, true,
			"blocked: the drain of node n1 will wait"},
		"closed window": {planner.WhatIf{Event: planner.WhatIfReboot, Nodes: n1, Window: &api.WindowStatus{Closed: true}}, true,
			"blocked: the maintenance window"},
	} {
		got := strings.Join(describePreview(t, fullFleet(t), c.change), "\n")
		if strings.Contains(got, "blocked") != c.blocked || !strings.Contains(got, c.says) {
			t.Errorf("%s: want blocked = %t and %q:\n%s", name, c.blocked, c.says, got)
		}
	}
}

func TestBlockedByADisconnectedNode(t *testing.T) {
	g := newGuestFleet(t, 1)
	g.want(guestModule(1, 1, `{"name":"root","size_mib":1}`))
	g.converge()
	g.addHypervisor("n2")
	g.addHypervisor("n3")
	g.converge()
	f := g.fleet
	f.budget.MaxUnavailable = "3"
	stop := planner.WhatIf{Request: api.RequestStop, Placements: []string{f.on("vm", "n1").ID}}
	for name, c := range map[string]struct {
		change planner.WhatIf
		node   string
	}{
		"stop":   {stop, "n1"},
		"rm":     {planner.WhatIf{RemoveModules: []string{"vm"}}, "n1"},
		"reboot": {planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{"n2"}}, "n2"},
	} {
		for _, disconnected := range []bool{true, false} {
			f.node(c.node).Disconnected = disconnected
			got := describePreview(t, f, c.change)
			isBlocked := slices.ContainsFunc(got, func(l string) bool { return strings.HasPrefix(l, "blocked: ") })
			if isBlocked != disconnected || strings.Contains(strings.Join(got, "\n"), "is disconnected") != disconnected {
				t.Errorf("%s, with disconnected = %t: %q", name, disconnected, got)
			}
		}
	}
	f.node("n2").Disconnected = true
	got := strings.Join(describePreview(t, f, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{"n2", "n3"}}), "\n")
	if strings.Contains(got, "blocked") || !strings.Contains(got, "n2 will be left out") {
		t.Errorf("a rollout completes without the nodes that it cannot reach, but the preview says:\n%s", got)
	}
}

func TestOtherWaitsOfAModuleBlockNoRemoval(t *testing.T) {
	f := fullFleet(t)
	f.node("n2").Disconnected = true
	f.want(`{"module":"web","version":2,"place":{"replicas":2},"resources":[{"service":{"name":"web2"}}]}`)
	f.plan()
	got := strings.Join(describePreview(t, f, planner.WhatIf{Event: lifecycle.GracefulRemove, Nodes: []string{"n1"}}), "\n")
	other := f.on("web", "n2").Name + " on n2 stays at version 1"
	if !strings.Contains(got, "blocked: the removal of node n1") || !strings.Contains(got, "afterwards: "+other) {
		t.Errorf("the preview says:\n%s", got)
	}
}

func TestDrainsGetTheBudgetInTheOrderOfTheirRequests(t *testing.T) {
	f := fullFleet(t)
	f.node("n2").Policy, f.node("n2").PolicySeq = api.PolicyQuiesce, 1
	f.node("n1").Policy, f.node("n1").PolicySeq = api.PolicyQuiesce, 2
	f.converge()
	var drained []string
	for _, n := range f.input().Parent.Nodes {
		if n.State == api.NodeQuiesced {
			drained = append(drained, n.ID)
		}
	}
	if !slices.Equal(drained, []string{"n2"}) {
		t.Errorf("%v drained, want n2", drained)
	}
}

func TestPreviewNamesTheFirstTurn(t *testing.T) {
	f := previewFleet(t)
	f.budget.MaxUnavailable, f.node("n3").Policy = "2", api.PolicyQuiesce
	f.converge()
	got := describePreview(t, f, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{"n3", "n2"}})
	if !slices.Contains(got, "n2 will go first, unless another node is ready sooner") {
		t.Errorf("a drained node goes last, but the preview says %q", got)
	}
}
