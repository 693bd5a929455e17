package planner_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// needs returns the last plan's lines that need a person of the given kind, one per line.
func (f *fleet) needs(kind api.AttentionKind) (text string) {
	for _, l := range slices.Concat(f.report.Waits, f.report.Notes) {
		if l.Attention == kind {
			text += l.Text + " (" + l.Command + ")\n"
		}
	}
	return text
}

// expectNeed checks that the last plan needs a person of a kind exactly once, with all the given
// texts, or not at all if there are none.
func (f *fleet) expectNeed(kind api.AttentionKind, texts ...string) {
	f.t.Helper()
	got := f.needs(kind)
	if strings.Count(got, "\n") != min(len(texts), 1) || slices.ContainsFunc(texts, func(s string) bool { return !strings.Contains(got, s) }) {
		f.t.Fatalf("%s is %q, want %q:\n%s", kind, got, texts, f.lastReport())
	}
}

func TestOverdueReplicaIsNoReasonToRemoveItsModule(t *testing.T) {
	f := appFleet(t, 3, "x", `"place":{"replicas":2,"minimum":1},"rollout":{"deadline":"45s"}`+holdsData)
	id := f.on("app", "n1").ID
	f.node("n1").Policy = api.PolicyQuiesce
	f.converge()
	f.hosts["n1"].behind[id], f.node("n1").Policy = true, api.PolicyInService
	for range 10 {
		f.advance(time.Minute)
	}
	f.expectNeed(api.AttentionPlacementOverdue, "still starting")
	if got := f.needs(api.AttentionPlacementOverdue); strings.Contains(got, "module rm") {
		t.Errorf("the advice is %q", got)
	}
}

func TestEveryTransitionalPhaseBecomesOverdue(t *testing.T) {
	const replicas = `"place":{"replicas":2,"minimum":1},"rollout":{"deadline":"45s"}`
	for phase, c := range map[api.PlacementPhase]struct {
		fields string
		stick  func(f *fleet, id string)
		reason string
	}{
		api.PhaseStarting: {replicas + holdsData, func(f *fleet, id string) {
			f.node("n1").Policy = api.PolicyQuiesce
			f.converge()
			f.hosts["n1"].behind[id], f.node("n1").Policy = true, api.PolicyInService
		}, "still starting: it has not caught up"},
		api.PhaseStopping: {replicas + holdsData, func(f *fleet, _ string) {
			f.hosts["n1"].dead, f.node("n1").Policy = true, api.PolicyQuiesce
		}, "still stopping"},
		api.PhaseRemoving: {replicas, func(f *fleet, id string) {
			f.hosts["n1"].stuck[id] = true
			f.unwant("app")
		}, "the agent still reports it"},
		api.PhaseMoving: {replicas, func(f *fleet, _ string) {
			f.hosts["n3"].dead, f.node("n1").Policy = true, api.PolicyGracefulRemove
		}, "stays on n1 until app-3 is up on n3"},
	} {
		t.Run(string(phase), func(t *testing.T) {
			f := appFleet(t, 3, "x", c.fields)
			id := f.on("app", "n1").ID
			c.stick(f, id)
			for range 3 {
				f.advance(time.Second)
			}
			f.expectNeed(api.AttentionPlacementOverdue)
			if due := f.report.RetryAt.Sub(f.now); due <= 0 || due > 45*time.Second {
				t.Errorf("the next plan is due in %v", due)
			}
			f.advance(5 * time.Minute)
			got := findPlacement(f.target, id).Progress
			if text := f.needs(api.AttentionPlacementOverdue); got.Phase != phase || got.Overdue == "" || !strings.Contains(text, c.reason) || !strings.Contains(text, "muster module explain "+id) {
				t.Fatalf("%+v:\n%s", got, f.lastReport())
			}
			for _, h := range f.hosts {
				h.dead, h.behind, h.stuck = false, nil, nil
			}
			f.converge()
			f.expectNeed(api.AttentionPlacementOverdue)
		})
	}
}

func TestFlappingNodeCausesFewBlueprints(t *testing.T) {
	seen := func(f *fleet) *planner.SeenPlacement {
		all := f.node("n2").Seen.Placements
		return &all[slices.IndexFunc(all, func(s planner.SeenPlacement) bool { return s.ID == f.on("app", "n2").ID })]
	}
	for name, flap := range map[string]func(f *fleet, down bool){
		"restarts": func(f *fleet, _ bool) { seen(f).Since = f.now },
		"locked": func(f *fleet, down bool) {
			s := seen(f)
			s.Healthy, s.Locked = !down, down
		},
		"held":         func(f *fleet, down bool) { f.node("n2").Held = down },
		"alone in DNS": func(f *fleet, down bool) { seen(f).Healthy = !down },
	} {
		t.Run(name, func(t *testing.T) {
			f := appFleet(t, 1, "x", eachNode+hasPort)
			f.add("n2", 0, "")
			if name == "alone in DNS" {
				f.want(dnsModule)
				f.convergeDNS()
				f.breakApp("n1")
			}
			for range 4 {
				f.advance(0)
			}
			before := f.made
			for i := range 120 {
				f.now = f.now.Add(2 * time.Second)
				f.deploy()
				flap(f, i%2 == 0)
				f.plan()
			}
			if made := f.made - before; made > 20 {
				t.Errorf("120 reports made %d blueprints", made)
			}
			f.expectNeed(api.AttentionPlacementFlapping, "on n2 is flapping", "muster module logs")
			f.node("n2").Held = false
			for range 4 {
				f.advance(10 * time.Minute)
			}
			if f.expectNeed(api.AttentionPlacementFlapping); f.on("app", "n2").Unverified != nil {
				t.Errorf("it is not verified after its recovery:\n%s", f.lastReport())
			}
		})
	}
}

func TestReconnectsDuringAPausedRolloutCauseNoBlueprints(t *testing.T) {
	f := appFleet(t, 3, "x", eachNode)
	f.want(appModule(2, "y", eachNode))
	f.plan()
	f.pauseRollouts()
	f.converge()
	outdated := slices.IndexFunc(f.nodes, func(n planner.Node) bool { return f.on("app", n.ID).Version == 1 })
	for i := range 4 {
		if f.nodes[outdated].Disconnected = i%2 == 0; f.plan() {
			t.Fatal(f.lastReport())
		}
	}
}

func TestLostSpreadIsReportedAndRepaired(t *testing.T) {
	f := appFleet(t, 3, "x", `"place":{"replicas":2,"minimum":2,"spread":"rack"},"moves":"surge"`) // n1 and n2 share a rack
	f.expectNeed(api.AttentionSpreadLost)
	f.node("n3").Policy = api.PolicyQuiesce
	f.converge()
	f.expectNeed(api.AttentionSpreadLost, "2 replicas have rack=r0, and 0 have rack=r1", "no node can take one now")
	f.node("n3").Policy = api.PolicyInService
	f.converge()
	crowded := f.on("app", "n2")
	f.expectNeed(api.AttentionSpreadLost, "muster module move "+crowded.Name)

	findPlacement(f.target, crowded.ID).MoveRequested = true
	f.converge() // which checks the minimum in every plan
	if f.expectNeed(api.AttentionSpreadLost); f.on("app", "n3") == nil || f.on("app", "n2") != nil {
		t.Errorf("the app is on %v", f.where("app"))
	}
}
