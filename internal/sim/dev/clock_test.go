package dev

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/shipped"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
)

// TestNewNodeWaitsForClock checks that with the shipped time module, a running chronyd
// does not put a node in service before its clock is synchronized.
func TestNewNodeWaitsForClock(t *testing.T) {
	t.Parallel()
	var synchronized atomic.Bool
	in := start(t, t.TempDir(), 164, Config{Machines: 1, Linked: true, Probe: func(target agent.Target) agent.Probe {
		return target.JudgeClock(target.Judge(agent.Probe{}, nil), synchronized.Load())
	}})
	fleet, uuid := in.d.Fleet(), sim.Hardware(1).UUID
	chrony, _ := shipped.Find("chrony")
	m, err := module.ParseDraft(chrony.Name, chrony.Text)
	if err == nil {
		_, err = fleet.AddModule(t.Context(), api.AddModuleRequest{Module: m})
	}
	if err != nil {
		t.Fatal(err)
	}
	in.approve(uuid, api.SetupRequest{})
	node := func() api.Node {
		nodes, err := api.All(t.Context(), fleet.Nodes, api.NodeFilter{})
		if err != nil || len(nodes) == 0 {
			return api.Node{}
		}
		return nodes[0]
	}
	testbed.WaitFor(in.t, "explain to name the clock", func() bool {
		x, _ := fleet.Explain(t.Context(), api.SubjectNode, node().ID)
		return slices.ContainsFunc(x.Waits, func(l api.PlanLine) bool { return strings.Contains(l.Text, "the clock is not synchronized") })
	})
	if state := node().State; state != api.NodeInitializing {
		t.Fatalf("with an unsynchronized clock, the node is %s", state)
	}
	synchronized.Store(true)
	// A simulated node probes only between polls, which last almost a minute unless a command ends them.
	if _, err := fleet.SendCommand(t.Context(), node().ID, api.CommandReportNow); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(in.t, "the node to enter service", func() bool { return node().State == api.NodeInService })
}
