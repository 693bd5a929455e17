package planner_test

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/planner"
)

func TestHealthOfPlacements(t *testing.T) {
	now := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	type (
		N = planner.Node
		P = api.BlueprintPlacement
	)
	crash := func(n *N) {
		n.Seen.Placements[0] = planner.SeenPlacement{ID: "p", Reason: "app.service failed (exit 3)"}
	}
	for _, c := range []struct {
		name    string
		change  func(*N, *P)
		want    api.HealthStatus
		updated int
	}{
		{"up", func(*N, *P) {}, api.Healthy, 1},
		{"old version", func(_ *N, p *P) { p.Version = 1 }, api.Healthy, 0},
		{"disconnected", func(n *N, _ *P) { n.Disconnected = true }, api.HealthUnknown, 1},
		{"outdated verdict", func(n *N, _ *P) { n.Seen.Placements[0].Outdated = true }, api.HealthUnknown, 1},
		{"before a restart", func(n *N, _ *P) { n.Seen.Unknown = api.HealthBeforeRestart }, api.HealthUnknown, 1},
		{"silent long after a restart", func(n *N, _ *P) {
			n.Seen.Unknown, n.Seen.RestartedAt = api.HealthBeforeRestart, now.Add(-time.Hour)
		}, api.HealthUnknown, 1},
		{"node has just restarted", func(n *N, _ *P) { crash(n); n.Seen.RestartedAt = now }, api.HealthStarting, 1},
		{"node has restarted long ago", func(n *N, _ *P) { crash(n); n.Seen.RestartedAt = now.Add(-time.Minute) }, api.Unhealthy, 1},
		{"guest has just booted", func(n *N, _ *P) { n.Seen.Placements[0].BootedAt = now }, api.HealthStarting, 1},
		{"not applied", func(_ *N, p *P) { p.Since = 4 }, api.HealthStarting, 0},
		{"drained", func(n *N, p *P) {
			p.State, p.RunState, n.Seen.Placements = api.PlacementReserved, api.RunPaused, nil
		}, api.HealthStopped, 0},
		{"returned", func(_ *N, p *P) { p.State, p.RunState = api.PlacementReserved, api.RunUndeployed }, api.HealthStopped, 0},
		{"never started", func(_ *N, p *P) { p.State, p.RunState, p.Since = api.PlacementReserved, api.RunUnstarted, 0 }, api.HealthPending, 0},
		{"reverted", func(n *N, p *P) { p.Unverified, n.Seen.Reverts = &api.Verification{}, []resource.Revert{{Part: p.ID}} }, api.Unhealthy, 0},
		{"crashed", func(n *N, _ *P) { crash(n) }, api.Unhealthy, 1},
		{"just started", func(n *N, p *P) { crash(n); p.Unverified = &api.Verification{StartedAt: now} }, api.HealthStarting, 0},
		{"never came up", func(n *N, p *P) { crash(n); p.Unverified = &api.Verification{StartedAt: now.Add(-time.Hour)} }, api.Unhealthy, 0},
		{"apply failed", func(n *N, p *P) {
			crash(n)
			n.Seen.Placements[0].Failed, p.Unverified = true, &api.Verification{StartedAt: now}
		}, api.Unhealthy, 0},
	} {
		n := N{ID: "n", Registration: api.Approved, Seen: &planner.Seen{Reconciled: 3, Placements: []planner.SeenPlacement{{ID: "p", Healthy: true, CaughtUp: true}}}}
		p := P{Placement: api.Placement{ID: "p", Module: "web", State: api.PlacementPlaced}, Version: 2, Since: 3}
		c.change(&n, &p)
		m := module.Module{Name: "web", Version: 2}
		m.Place.Replicas = 3
		ended := P{Placement: api.Placement{ID: "q", Module: "web", State: api.PlacementRemoved}}
		h := planner.Health(planner.Input{CreatedAt: now, Nodes: []N{n}, Modules: []module.Module{m}, Parent: &api.Blueprint{
			Nodes:    []api.BlueprintNode{{ID: "n", Placements: []P{p, ended}}},
			Rollouts: []api.Rollout{{Kind: api.RolloutModule, Module: "web", State: api.RolloutHalted}, {Module: "db", State: api.RolloutCompleted}},
		}})
		want := api.ModuleStatus{Desired: 3, Updated: c.updated, Minimum: m.Minimum(), Rollout: api.RolloutHalted}
		if c.want == api.Healthy {
			want.Healthy = 1
		}
		switch c.name {
		case "before a restart", "node has just restarted":
			want.Returning = 1
		case "guest has just booted": // the planner counts it
			want.Healthy = 1
		}
		if got := h.Placements["p"]; got.Health != c.want || (got.Reason == "") != (c.want == api.Healthy) {
			t.Errorf("%s: placement is %+v, want %s", c.name, got, c.want)
		}
		if got := h.Modules["web"]; got != want {
			t.Errorf("%s: module is %+v, want %+v", c.name, got, want)
		}
		if got := h.Nodes["n"]; got.Placements != 1 || got.Healthy != want.Healthy {
			t.Errorf("%s: node is %+v", c.name, got)
		}
	}
}
