package planner_test

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// observedFixture returns a one-node blueprint. web-1 and web-2 are declared since
// generations 5 and 7, web-3 is removed as of 7, and web-4 is already gone.
func observedFixture(t *testing.T) *blueprint.Renderer {
	t.Helper()
	m, err := module.Parse("web", []byte(`
module: web
version: 1
place: {replicas: 4}
resources:
- package: {name: nginx}
- file: {path: "/etc/{{ placement.name }}", content: x}
`))
	if err != nil {
		t.Fatal(err)
	}
	b := &api.Blueprint{ID: "b", Modules: []module.Module{m}, Nodes: []api.BlueprintNode{{ID: "n", Generation: 7, State: api.NodeInService, Placements: []api.BlueprintPlacement{
		webPlacement(1, api.PlacementPlaced, 5, 0, api.RunActive), webPlacement(2, api.PlacementReserved, 7, 0, api.RunActive),
		webPlacement(3, api.PlacementRemoved, 2, 7, api.RunRemoving), webPlacement(4, api.PlacementLost, 2, 6, api.RunGone),
	}}}}
	return blueprint.NewRenderer(b)
}

func webPlacement(n int, state api.PlacementState, since, asOf int64, run api.RunState) api.BlueprintPlacement {
	return api.BlueprintPlacement{Placement: api.Placement{ID: fmt.Sprint(n), Module: "web", Kind: api.PlacementService, State: state},
		Name: fmt.Sprintf("web-%d", n), Number: n, Version: 1, Since: since, AsOf: asOf, RunState: run}
}

// parseReport parses a report in the form "7 timer: ok file:/a, failed file:/b reason".
func parseReport(t *testing.T, text string) *resource.Report {
	t.Helper()
	if text == "" {
		return nil
	}
	head, lines, _ := strings.Cut(text, ":")
	r := new(resource.Report)
	if _, err := fmt.Sscan(head, &r.Generation, &r.Trigger); err != nil {
		t.Fatal(err)
	}
	for _, line := range strings.Split(lines, ",") {
		f := strings.Fields(line)
		if len(f) < 2 {
			continue
		}
		l := resource.Line{Outcome: resource.Outcome(f[0]), Ref: resource.Ref(f[1]), Reason: strings.Join(f[2:], " ")}
		if f[0] == "removed" || f[0] == "forgotten" {
			l.Outcome, l.Action = resource.OutcomeChanged, resource.LineAction(f[0])
		}
		r.Lines = append(r.Lines, l)
	}
	return r
}

func TestObserve(t *testing.T) {
	const all = "package:nginx file:/etc/web-1 file:/etc/web-2"
	for _, c := range []struct {
		name, report, owned string
		holds               int64
		wantHolds           int64
		reconciled          int64
		want                string // state of each observed placement
	}{
		{name: "no report", want: ""},
		{name: "all healthy", holds: 7, report: "7 timer: ok package:nginx, ok file:/etc/web-1, changed file:/etc/web-2, removed file:/etc/web-3", owned: all,
			wantHolds: 7, reconciled: 7, want: "1 up; 2 up"},
		{name: "report omits ok resources", holds: 7, report: "7 timer:", owned: all, wantHolds: 7, reconciled: 7, want: "1 up; 2 up"},
		{name: "agent owns less than was declared", holds: 7, report: "7 timer:", owned: "package:nginx file:/etc/web-1", wantHolds: 7, reconciled: 7,
			want: "1 up; 2 the agent does not report file:/etc/web-2"},
		{name: "received but not applied", holds: 7, report: "6 timer: ok package:nginx, ok file:/etc/web-1, ok file:/etc/web-3", owned: "package:nginx file:/etc/web-1 file:/etc/web-3",
			wantHolds: 7, reconciled: 6, want: "1 up; 2 the agent does not report file:/etc/web-2; 3 left file:/etc/web-3"},
		{name: "report is ahead of the link", holds: 6, report: "7 declaration: ok file:/etc/web-1, ok file:/etc/web-2, ok package:nginx", owned: all,
			wantHolds: 7, reconciled: 7, want: "1 up; 2 up"},
		{name: "stale ownership list still has a removed resource", holds: 7, report: "7 timer: ok package:nginx, ok file:/etc/web-1, ok file:/etc/web-2, removed file:/etc/web-3",
			owned: "package:nginx file:/etc/web-1 file:/etc/web-3", wantHolds: 7, reconciled: 7, want: "1 up; 2 up; 3 left file:/etc/web-3"},
		{name: "stale ownership list lacks a resource whose removal fails", holds: 7, owned: "package:nginx",
			report: "7 timer: ok package:nginx, ok file:/etc/web-1, ok file:/etc/web-2, failed file:/etc/web-3 it is busy", wantHolds: 7, reconciled: 7,
			want: "1 up; 2 up; 3 left file:/etc/web-3: it is busy"},
		{name: "deferred removal", holds: 7, owned: all, report: "7 timer: ok file:/etc/web-3 it goes once /x does", wantHolds: 7, reconciled: 7,
			want: "1 up; 2 up; 3 left file:/etc/web-3: it goes once /x does"},
		{name: "shared resource stays for a declared placement", holds: 7, report: "7 timer: ok package:nginx, forgotten file:/etc/web-3", owned: all,
			wantHolds: 7, reconciled: 7, want: "1 up; 2 up"},
		{name: "resources not ok", holds: 7, report: "7 timer: ok package:nginx, kept file:/etc/web-1 locally modified, failed file:/etc/web-2 no space", owned: all,
			wantHolds: 7, reconciled: 7, want: "1 file:/etc/web-1 is kept: locally modified; 2 file:/etc/web-2 has failed: no space"},
		{name: "shared resource not ok", holds: 7, report: "7 timer: failed package:nginx locked", owned: all,
			wantHolds: 7, reconciled: 7, want: "1 package:nginx has failed: locked; 2 package:nginx has failed: locked"},
		{name: "unknown outcome is not healthy", holds: 7, report: "7 timer: wonderful package:nginx", owned: all,
			wantHolds: 7, reconciled: 7, want: "1 package:nginx is wonderful; 2 package:nginx is wonderful"},
		{name: "declaration rejected or incomplete", holds: 7, report: "7 declaration: ok package:nginx, failed declaration the disk is full", owned: all,
			wantHolds: 7, reconciled: 0, want: "1 up; 2 up"},
		{name: "reverted", holds: 7, report: "7 revert: ok package:nginx, ok file:/etc/web-1", owned: "package:nginx file:/etc/web-1",
			wantHolds: 7, reconciled: 7, want: "1 up; 2 the agent does not report file:/etc/web-2"},
		{name: "replaced by another declaration", holds: 9, report: "9 declaration: removed file:/etc/web-1, forgotten package:nginx, ok file:/etc/motd", owned: "file:/etc/motd",
			wantHolds: 9, reconciled: 9, want: "1 the agent no longer manages package:nginx; 2 the agent no longer manages package:nginx"},
		{name: "pending and conflicting resources", holds: 7, report: "7 timer:", owned: "package:nginx begun:file:/etc/web-1 conflict:file:/etc/web-2", wantHolds: 7, reconciled: 7,
			want: "1 the agent has not finished creating file:/etc/web-1; 2 file:/etc/web-2 differs from its declaration and the conflict is unresolved"},
		{name: "created locally", holds: 7, report: "7 timer:", owned: all + " local:file:/etc/web-3", wantHolds: 7, reconciled: 7, want: "1 up; 2 up"},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := planner.Observed{CurrentGeneration: c.holds, Report: parseReport(t, c.report)}
			for _, word := range strings.Fields(c.owned) {
				o := resource.Owned{Ref: resource.Ref(word)}
				for mark, set := range map[string]*bool{"begun:": &o.Pending, "conflict:": &o.Conflict, "local:": &o.Local} {
					if ref, is := strings.CutPrefix(word, mark); is {
						o.Ref, *set = resource.Ref(ref), true
					}
				}
				h.Owned = append(h.Owned, decodeOwned(t, o))
			}
			s := new(planner.ObserveCache).Observe(observedFixture(t), "n", h)
			if s.CurrentGeneration != c.wantHolds || s.Reconciled != c.reconciled {
				t.Errorf("received %d, reconciled %d, want %d and %d", s.CurrentGeneration, s.Reconciled, c.wantHolds, c.reconciled)
			}
			var got []string
			for _, p := range s.Placements {
				switch {
				case p.Healthy != p.CaughtUp, p.Healthy != (p.Reason == ""):
					t.Errorf("%+v", p)
				case p.Healthy:
					got = append(got, p.ID+" up")
				case p.ID == "3":
					got = append(got, p.ID+" left "+p.Reason)
				default:
					got = append(got, p.ID+" "+p.Reason)
				}
			}
			if got := strings.Join(got, "; "); got != c.want {
				t.Errorf("got  %s\nwant %s", got, c.want)
			}
		})
	}
}

// A disk is in use while the agent owns it.
func TestObserveDisks(t *testing.T) {
	mounted := func(id, path string) planner.Owned {
		r := resource.Resource{Disk: &resource.DataDisk{ID: id, Path: path}}
		is, err := r.DesiredState(nil)
		if err != nil {
			t.Fatal(err)
		}
		return decodeOwned(t, resource.Owned{Ref: r.Ref(), Applied: is})
	}
	s := new(planner.ObserveCache).Observe(observedFixture(t), "n", planner.Observed{Disks: []string{"d1", "d2"}, Owned: []planner.Owned{mounted("d2", "/srv/a"), mounted("d3", "/srv/b")}})
	want := []planner.SeenDisk{{ID: "d1"}, {ID: "d2", InUse: true}}
	if !slices.Equal(s.Disks, want) {
		t.Errorf("got %v, want %v", s.Disks, want)
	}
	if s := new(planner.ObserveCache).Observe(observedFixture(t), "unknown", planner.Observed{CurrentGeneration: 3}); s.CurrentGeneration != 3 || s.Placements != nil {
		t.Errorf("node not in the blueprint: %+v", s)
	}
}

// A placement with a health check must pass it; matching the declaration is not enough.
func TestObserveHealth(t *testing.T) {
	m, err := module.Parse("web", []byte(`{"module": "web", "version": 1, "place": {"replicas": 1}, "health": {"port": 80}, "resources": [{"file": {"path": "/etc/web", "content": "x"}}]}`))
	if err != nil {
		t.Fatal(err)
	}
	r := blueprint.NewRenderer(&api.Blueprint{Modules: []module.Module{m}, Nodes: []api.BlueprintNode{{ID: "n", Generation: 1, Placements: []api.BlueprintPlacement{webPlacement(1, api.PlacementReserved, 1, 0, api.RunActive)}}}})
	for _, c := range []struct {
		name, line string
		health     []api.PlacementHealth
		want       planner.SeenPlacement
	}{
		{"no health report", "ok", nil, planner.SeenPlacement{ID: "1", Doubtful: true, Reason: "its agent has not reported its health"}},
		{"it is up", "ok", []api.PlacementHealth{{ID: "2"}, {ID: "1", Generation: 1, Healthy: true, CaughtUp: true}}, planner.SeenPlacement{ID: "1", Healthy: true, CaughtUp: true}},
		{"probed before the apply", "ok", []api.PlacementHealth{{ID: "1", Healthy: true, CaughtUp: true}}, planner.SeenPlacement{ID: "1", Healthy: true, CaughtUp: true, Outdated: true}},
		{"it is behind", "ok", []api.PlacementHealth{{ID: "1", Generation: 1, Healthy: true, Reason: "503"}}, planner.SeenPlacement{ID: "1", Healthy: true, Reason: "503"}},
		{"it is down", "ok", []api.PlacementHealth{{ID: "1", Generation: 1, CaughtUp: true, Reason: "refused"}}, planner.SeenPlacement{ID: "1", Reason: "refused"}},
		{"it is not as declared", "failed", []api.PlacementHealth{{ID: "1", Generation: 1, Healthy: true, CaughtUp: true}}, planner.SeenPlacement{ID: "1", Reason: "file:/etc/web has failed", Failed: true, Doubtful: true, Answers: true}},
		{"failed, and not probed since", "failed", []api.PlacementHealth{{ID: "1", Healthy: true, CaughtUp: true}}, planner.SeenPlacement{ID: "1", Reason: "file:/etc/web has failed", Failed: true, Doubtful: true}},
		{"a helper has died", "ok", []api.PlacementHealth{{ID: "1", Generation: 1, Serving: true, Reason: "exit 1"}},
			planner.SeenPlacement{ID: "1", Reason: "exit 1", Doubtful: true, Answers: true}},
		{"failed and down", "failed", []api.PlacementHealth{{ID: "1", Generation: 1}}, planner.SeenPlacement{ID: "1", Reason: "file:/etc/web has failed", Failed: true}},
	} {
		s := new(planner.ObserveCache).Observe(r, "n", planner.Observed{Report: parseReport(t, "1 timer: "+c.line+" file:/etc/web"), Health: c.health})
		if c.want.Failed {
			c.want.FailedResources = []resource.Ref{"file:/etc/web"}
		}
		if diff := cmp.Diff([]planner.SeenPlacement{c.want}, s.Placements); diff != "" {
			t.Errorf("%s: Observe returned other placements (-want +got):\n%s", c.name, diff)
		}
	}

	// The process that answers while a job is running may be that of the previous version.
	job := resource.Line{Ref: "file:/etc/web", Outcome: resource.OutcomeUnknown, InProgress: true, Reason: "downloading"}
	s := new(planner.ObserveCache).Observe(r, "n", planner.Observed{
		Report: &resource.Report{Generation: 1, Lines: []resource.Line{job}},
		Health: []api.PlacementHealth{{ID: "1", Generation: 1, Healthy: true, CaughtUp: true}},
	})
	want := planner.SeenPlacement{ID: "1", Healthy: true, CaughtUp: true, Outdated: true, InProgress: "file:/etc/web: downloading"}
	if got := s.Placements[0]; !cmp.Equal(got, want) {
		t.Errorf("during a job, the placement is %+v, want %+v", got, want)
	}
}

// A placement in a live move is observed by the resources of every phase of the move.
func TestObserveHandOver(t *testing.T) {
	m, err := module.Parse("vm", []byte(`
module: vm
version: 1
place: {replicas: 1}
moves: live
resources: [{file: {path: "/vm/{{ placement.name }}", content: x}}]
hand_over:
  leaving: [{file: {path: "/vm/{{ placement.name }}", content: y}}, {file: {path: "/vm/{{ placement.name }}.out", content: x}}]
  arriving: [{file: {path: "/vm/{{ placement.name }}.in", content: x}}]
`))
	if err != nil {
		t.Fatal(err)
	}
	p := webPlacement(1, api.PlacementRemoved, 2, 4, api.RunRemoving)
	p.Module, p.Name = "vm", "vm-1"
	b := &api.Blueprint{Modules: []module.Module{m}, Nodes: []api.BlueprintNode{{ID: "n", Generation: 4, Placements: []api.BlueprintPlacement{p}}}}
	for owned, want := range map[resource.Ref]int{"file:/vm/vm-1": 1, "file:/vm/vm-1.out": 1, "file:/vm/vm-1.in": 1, "file:/vm/vm-2": 0} {
		s := new(planner.ObserveCache).Observe(blueprint.NewRenderer(b), "n", planner.Observed{Report: &resource.Report{Generation: 4}, Owned: []planner.Owned{decodeOwned(t, resource.Owned{Ref: owned})}})
		if len(s.Placements) != want {
			t.Errorf("%s: %+v", owned, s.Placements)
		}
	}
}

// A pool disk is in use until the agent reports otherwise, and the reason comes from
// its report.
func TestObservePool(t *testing.T) {
	h := planner.Observed{Pooled: map[string][]resource.Ref{"d1": {"former_member:wwn 1"}, "d2": {"former_member:wwn 2"}, "d3": {"pool_member:wwn 4", "former_member:wwn 3"}}, Report: &resource.Report{Generation: 1, Lines: []resource.Line{
		{Ref: "former_member:wwn 1", Outcome: resource.OutcomeFailed, Reason: "it stays in the pool"},
		{Ref: "pool_member:wwn 4", Outcome: resource.OutcomeFailed, Reason: "it is not plugged in"},
		{Ref: "former_member:wwn 3", Outcome: resource.OutcomeUnknown, Reason: "not tried"}}}}
	s := new(planner.ObserveCache).Observe(blueprint.NewRenderer(&api.Blueprint{}), "n", h)
	if len(s.Pooled) != 3 || s.Pooled["d3"] != "it is not plugged in" || s.Pooled["d1"] != "it stays in the pool" || !strings.Contains(s.Pooled["d2"], "has not confirmed") {
		t.Errorf("%+v", s.Pooled)
	}
}

// decodeOwned converts o as the control plane does.
func decodeOwned(t *testing.T, o resource.Owned) (decoded planner.Owned) {
	text, _ := json.Marshal(o)
	if err := json.Unmarshal(text, &decoded); err != nil {
		t.Fatal(err)
	}
	return decoded
}

func TestLongRefsHaveShortDistinctKeys(t *testing.T) {
	long := resource.Ref("disk:/" + strings.Repeat("a", 4000))
	a, b := decodeOwned(t, resource.Owned{Ref: long + "1"}).Ref, decodeOwned(t, resource.Owned{Ref: long + "2"}).Ref
	if a == b || len(a) > 80 || resource.Ref(a).Kind() != resource.KindDisk {
		t.Errorf("keys %q and %q", a, b)
	}
}

// The agent that installs its successor cannot vouch for it.
func TestObserveAgentUpgrade(t *testing.T) {
	m, err := module.Parse("web", []byte(`{"module": "web", "version": 1, "place": {"replicas": 1}, "resources": [{"package": {"name": "muster-host", "version": "2"}}]}`))
	if err != nil {
		t.Fatal(err)
	}
	r := blueprint.NewRenderer(&api.Blueprint{Modules: []module.Module{m}, Nodes: []api.BlueprintNode{{ID: "n", Generation: 1, Placements: []api.BlueprintPlacement{webPlacement(1, api.PlacementReserved, 1, 0, api.RunActive)}}}})
	for restarting, want := range map[bool]planner.SeenPlacement{
		true:  {ID: "1", Doubtful: true, Reason: "the new version of the agent has not connected yet"},
		false: {ID: "1", Healthy: true, CaughtUp: true},
	} {
		report := parseReport(t, "1 timer: changed package:muster-host")
		report.Restarting = restarting
		if s := new(planner.ObserveCache).Observe(r, "n", planner.Observed{Report: report}); len(s.Placements) != 1 || !cmp.Equal(s.Placements[0], want) {
			t.Errorf("restarting = %v: %+v", restarting, s.Placements)
		}
	}
}

// A cache gives the same result as a new one after any change, and compares nothing again without one.
func TestObserveCache(t *testing.T) {
	r := observedFixture(t)
	h := planner.Observed{Report: parseReport(t, "7 timer:"), Owned: []planner.Owned{{Ref: "package:nginx"}}}
	var cache planner.ObserveCache
	last := cache.Observe(r, "n", h)
	if again := cache.Observe(r, "n", h); &again.Placements[0] != &last.Placements[0] {
		t.Error("unchanged input was compared again")
	}
	for i, change := range []func(){
		func() { h.Age = time.Second },
		func() { h.CurrentGeneration = 8 },
		func() {
			h.Owned = []planner.Owned{{Ref: "package:nginx"}, {Ref: "file:/etc/web-1"}, {Ref: "file:/etc/web-3"}}
		},
		func() { h.Own = []resource.Resource{{File: &resource.File{Path: "/etc/web-3"}}} },
		func() { h.Health = []api.PlacementHealth{{ID: "1", Reason: "down"}} },
		func() { h.Report = parseReport(t, "8 timer: failed file:/etc/web-2") },
		func() { h.Disks = []string{"d1"} },
		func() { h.Pooled = map[string][]resource.Ref{"d1": nil} },
		func() { n := r.Node("n"); n.Placements = slices.Clone(n.Placements[1:]) },
	} {
		change()
		got, want := cache.Observe(r, "n", h), new(planner.ObserveCache).Observe(r, "n", h)
		if !reflect.DeepEqual(got, want) || reflect.DeepEqual(got, last) {
			t.Errorf("change %d: got %+v, want %+v; before it was %+v", i, got, want, last)
		}
		last = got
	}
}
