package status

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
)

func TestModuleIsDown(t *testing.T) {
	type P = api.BlueprintPlacement
	same := func(*Fleet, *P) {}
	unreachable := func(f *Fleet, _ *P) { f.Nodes["n1"] = NodeFacts{Unreachable: true} }
	unplace := func(f *Fleet) { f.Target.Nodes[0].Placements = nil }
	line := func(age time.Duration) []api.PlanLine {
		return []api.PlanLine{{Module: "app", Text: "no room", Since: now.Add(-age)}}
	}
	for name, c := range map[string]struct {
		health api.HealthStatus
		change func(f *Fleet, p *P)
		down   bool
	}{
		"its node is lost":       {api.HealthUnknown, unreachable, true},
		"it has crashed":         {api.Unhealthy, same, true},
		"it is flapping":         {api.HealthFlapping, same, true},
		"its node never reports": {api.HealthUnknown, same, true},
		"it is starting":         {api.HealthStarting, same, false},
		"its start is overdue":   {api.HealthStarting, func(_ *Fleet, p *P) { p.Progress = &api.PhaseProgress{Overdue: "slow"} }, true},
		"it has yet to start":    {api.HealthPending, same, false},
		"it waits for long":      {api.HealthPending, func(f *Fleet, _ *P) { f.Waits = line(firstStartWait) }, true},
		"it is drained":          {api.HealthStopped, func(f *Fleet, p *P) { p.RunState, f.Refused = api.RunPaused, line(0) }, false},
		"its guest was stopped": {api.HealthUnknown, func(f *Fleet, p *P) {
			unreachable(f, p)
			f.Target.Guests = []api.Guest{{Placement: p.ID, Stopped: true}}
		}, false},
		"it was lost":            {"", func(_ *Fleet, p *P) { p.State = api.PlacementLost }, true},
		"it has just been added": {"", func(f *Fleet, _ *P) { unplace(f); f.Waits = line(time.Second) }, false},
		"it cannot be placed":    {"", func(f *Fleet, _ *P) { unplace(f); f.Refused = line(0) }, true},
		"no node matches it":     {"", func(f *Fleet, _ *P) { unplace(f); f.Health.Modules["app"] = api.ModuleStatus{} }, false},
		"musterd has restarted": {api.HealthUnknown, func(f *Fleet, _ *P) {
			f.Health.Modules["app"] = api.ModuleStatus{Desired: 1, Returning: 1}
		}, false},
	} {
		f, r := healthyFleet(1)
		f.Health.Modules["app"], f.Health.Placements["p1"] = api.ModuleStatus{Desired: 1}, api.PlacementStatus{Health: c.health}
		c.change(&f, &f.Target.Nodes[0].Placements[0])
		got := New(f, r).Status(api.StatusFilter{})
		isFirst := len(got.Attention) > 0 && got.Attention[0].Kind == api.AttentionModuleDown
		if isFirst != c.down || got.Modules["app"].Down != c.down {
			t.Errorf("%s: got %+v and %+v, want down to be %v", name, got.Modules["app"], got.Attention, c.down)
		}
	}
}

func TestEveryOutageIsListed(t *testing.T) {
	const modules = api.MaxStatusItems + 2
	f, r := healthyFleet(modules)
	for i := range modules {
		p := &f.Target.Nodes[i].Placements[0]
		p.Module = fmt.Sprint("app", i)
		f.Health.Modules[p.Module], f.Health.Placements[p.ID] = api.ModuleStatus{Desired: 1}, api.PlacementStatus{Health: api.Unhealthy}
	}
	if items := New(f, r).Status(api.StatusFilter{}).Attention; items[modules-1].Kind != api.AttentionModuleDown {
		t.Errorf("got %+v, want %d modules first", items, modules)
	}
}
