package dev

import (
	"context"
	"maps"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/testbed"
)

func startDemo(t *testing.T, dir string) *installation {
	t.Helper()
	return start(t, dir, 131, Config{Demo: true})
}

func (in *installation) waitForDemo() {
	in.t.Helper()
	ctx, cancel := context.WithTimeout(in.t.Context(), testbed.Patience)
	defer cancel()
	if err := in.d.WaitForDemo(ctx); err != nil {
		in.t.Fatal(err)
	}
}

// unhealthyReasons returns the reason of each placement that is not healthy.
func (in *installation) unhealthyReasons() (all []string) {
	h, err := in.d.Fleet().FleetHealth(in.t.Context())
	if err != nil {
		in.t.Fatal(err)
	}
	for _, p := range h.Placements {
		if p.Health != api.Healthy {
			all = append(all, string(p.Health)+": "+p.Reason)
		}
	}
	return all
}

// checkDemo checks the nodes, registrations and rollouts of the demo fleet, and returns
// the ID of the faulty node.
func (in *installation) checkDemo() (faulty string) {
	t, f := in.t, in.d.Fleet()
	t.Helper()
	nodes, err := api.All(t.Context(), f.Nodes, api.NodeFilter{})
	if err != nil {
		t.Fatal(err)
	}
	racks := map[string]int{}
	for _, n := range nodes {
		if racks[n.Labels["rack"]]++; n.Hostname == DemoFaultyNode {
			faulty = n.ID
		}
	}
	if want := map[string]int{"r1": 6, "r2": 6, "r3": 6}; !maps.Equal(racks, want) {
		t.Errorf("nodes by rack = %v, want %v", racks, want)
	}
	var waiting []string
	for _, r := range in.registrations() {
		if r.State == api.AwaitingSetup {
			waiting = append(waiting, r.Serial)
		}
	}
	if slices.Sort(waiting); !slices.Equal(waiting, []string{"SIM00001", "SIM00002", "SIM00003"}) {
		t.Errorf("awaiting setup: %v, want SIM00001 to SIM00003", waiting)
	}
	rollouts, err := api.All(t.Context(), f.Rollouts, api.RolloutFilter{})
	// The other rollouts are those of the faulty node's value.
	rollouts = slices.DeleteFunc(rollouts, func(r api.Rollout) bool { return r.Kind != api.RolloutModule })
	if err != nil || len(rollouts) != 6 || slices.ContainsFunc(rollouts, func(r api.Rollout) bool { return r.State != api.RolloutCompleted }) {
		t.Errorf("rollouts of versions = %+v (%v), want 6 that are completed", rollouts, err)
	}
	for _, n := range nodes {
		if p, err := f.MachinePower(t.Context(), n.ServerUUID); err != nil || p.BMC == nil {
			t.Errorf("node %s has no confirmed BMC: %v", n.Hostname, err)
		}
	}
	return faulty
}

// TestDemoSurvivesRestarts stops the demo while it is being built, once it is built, and
// after its problem is repaired.
func TestDemoSurvivesRestarts(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	in := startDemo(t, dir)
	testbed.WaitFor(in.t, "the second version of storefront", func() bool {
		versions, _ := api.All(t.Context(), in.d.Fleet().ModuleVersions, api.ModuleVersionFilter{Module: "storefront"})
		return len(versions) == 2
	})
	in.stop()

	in = startDemo(t, dir)
	in.waitForDemo()
	faulty := in.checkDemo()
	var reasons []string
	testbed.WaitFor(in.t, "one placement that is not healthy", func() bool { reasons = in.unhealthyReasons(); return len(reasons) == 1 })
	if !strings.HasPrefix(reasons[0], "unhealthy: ") || !strings.Contains(reasons[0], "cannot allocate MEMORY_MIB=491520") {
		t.Errorf("placement is %q, want it unhealthy for lack of memory", reasons[0])
	}
	if _, err := in.d.Fleet().Declare(t.Context(), faulty, resource.Declaration{Resources: []resource.Resource{}}); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(in.t, "the repair", func() bool { return len(in.unhealthyReasons()) == 0 })
	in.stop()

	if _, err := Open(t.Context(), Config{Dir: dir, Machines: 4}); err == nil || !strings.Contains(err.Error(), "holds a different fleet") {
		t.Errorf("Open without Demo: got %v, want a refusal", err)
	}
	in = startDemo(t, dir)
	in.waitForDemo()
	in.checkDemo()
	if d, err := in.d.Fleet().Declaration(t.Context(), faulty); err != nil || len(d.Own.Declaration.Values) > 0 {
		t.Errorf("own declaration after a restart = %+v (%v), want the repaired one", d.Own, err)
	}
}
