package agent

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Each character is one probe, or the verdict reported after it: "+" is healthy, "^" is
// healthy and caught up, a digit is a failure reason, "!" is a healthy verdict that is
// failing, and "." is no report.
func TestHealthVerdicts(t *testing.T) {
	for _, c := range []struct{ found, output string }{
		{"^", "^"},
		{"^^^^^", "^...."},
		{"111^1^11^11^", "1..^!^!.^!.^"}, // two consecutive failures are not an outage
		{"^111", "^!.1"},
		{"^121111", "^!.1..."}, // the third failure gives the reason
		{"^122221", "^!.2..."}, // the reason then stays
		{"1222", "1..2"},       // a new reason also needs three probes
		{"1212121", "1......"}, // that stays
		{"1+^+++^", "1+^!.+^"}, // falling behind takes three probes, catching up one
		{"^+1+1+1", "^!.+!+!"}, // different failures add up
		{"^11^11^111", "^!.^!.^!.1"},
	} {
		w := &HealthTracker{}
		w.Applied(withChecks(1, "p"), resource.Report{}, Moment{})
		output := ""
		for i, f := range c.found {
			p := Probe{Healthy: f == '+' || f == '^', CaughtUp: f == '^', Reason: strings.Trim(string(f), "+^")}
			news := w.Record([]Probe{p}, time.Unix(int64(i), 0))
			resolution := "."
			if news {
				all, _ := w.Health()
				h := all[0]
				switch {
				case h.Failing:
					resolution = "!"
				case h.CaughtUp:
					resolution = "^"
				case h.Healthy:
					resolution = "+"
				default:
					resolution = h.Reason
				}
				if !h.Failing && h.Since.Unix() != int64(i) {
					t.Errorf("%s: at probe %d, Since is %d", c.found, i, h.Since.Unix())
				}
			}
			output += resolution
		}
		if output != c.output {
			t.Errorf("probes %s: reported %s, want %s", c.found, output, c.output)
		}
	}
}

// A new declaration drops the verdicts of removed checks and keeps the others.
func TestHealthAcrossDeclarations(t *testing.T) {
	w := &HealthTracker{}
	if _, ok := w.NextProbe(Moment{}, 0.5); ok {
		t.Error("probes are scheduled without checks")
	}
	up := Probe{Healthy: true, CaughtUp: true}
	w.Applied(withChecks(1, "b", "a"), resource.Report{}, Moment{})
	w.Record([]Probe{up, {Reason: "x"}}, time.Unix(1, 0))
	if got := fmt.Sprint(w.Health()); got != "[{a false false x 1970-01-01 00:00:01 +0000 UTC 1 false false  <nil> false [] [] false []} {b true true  1970-01-01 00:00:01 +0000 UTC 1 false false  <nil> false [] [] false []}] true" {
		t.Error(got)
	}
	w.Applied(withChecks(1, "c", "b"), resource.Report{}, Moment{})
	if got := fmt.Sprint(w.Health()); got != "[{b true true  1970-01-01 00:00:01 +0000 UTC 1 false false  <nil> false [] [] false []}] false" {
		t.Error(got)
	}
	if !w.Record([]Probe{up}, time.Unix(2, 0)) {
		t.Error("the first verdict of a new check was not a change")
	}
	if all, ok := w.Health(); !ok || len(all) != 2 || all[0].Since.Unix() != 1 || all[1].Since.Unix() != 2 {
		t.Errorf("%v %v", all, ok)
	}
	w.Applied(withChecks(2), resource.Report{}, Moment{})
	if all, ok := w.Health(); !ok || all == nil || len(all) != 0 {
		t.Errorf("%v %v", all, ok)
	}
}

// Probes are frequent after an apply, until everything is healthy or the startup period
// ends, and always jittered.
func TestNextProbe(t *testing.T) {
	w := &HealthTracker{}
	w.Applied(withChecks(1, "a"), resource.Report{}, Moment{Up: time.Hour})
	next := func(after time.Duration, jitter float64) time.Duration {
		d, ok := w.NextProbe(Moment{Up: time.Hour + after}, jitter)
		if !ok {
			t.Fatal("no probe is scheduled")
		}
		return d
	}
	if a, b := next(0, 0), next(0, 1); a != 900*time.Millisecond || b != 1100*time.Millisecond {
		t.Errorf("before the first probe: %v to %v", a, b)
	}
	w.Record([]Probe{{}}, time.Unix(1, 0))
	if d := next(29*time.Second, 0.5); d != startupProbeInterval {
		t.Errorf("during startup: %v", d)
	}
	if d := next(30*time.Second, 0.5); d != probeInterval {
		t.Errorf("after the startup period: %v", d)
	}
	w.Record([]Probe{{Healthy: true, CaughtUp: true}}, time.Unix(1, 0))
	if a, b := next(0, 0), next(0, 1); a != 9*time.Second || b != 11*time.Second {
		t.Errorf("when healthy: %v to %v", a, b)
	}
}

func withChecks(generation int64, ids ...string) *resource.Declaration {
	d := &resource.Declaration{Generation: generation}
	for _, id := range ids {
		d.Checks = append(d.Checks, resource.Check{ID: id})
	}
	return d
}

// A verdict from before an apply says nothing about the processes that the apply started. It stands
// for a placement that the apply has left alone, and then takes three failures to change.
func TestApplyOutdatesOnlyWhatItChanges(t *testing.T) {
	declaration := func(generation int64) *resource.Declaration {
		d := withChecks(generation, "p")
		for _, id := range []string{"p", "other"} {
			r := resource.Resource{File: &resource.File{Path: "/" + id, Template: "{{ " + id + " }}"}}
			d.Resources, d.Parts = append(d.Resources, r), append(d.Parts, resource.Part{ID: id, Since: 1, Resources: []resource.Ref{r.Ref()}})
		}
		d.Values = map[string]string{"p": "a", "other": "a"}
		return d
	}
	unchanged := func(*resource.Declaration) {}
	for _, c := range []struct {
		name       string
		generation int64
		change     func(*resource.Declaration)
		line       resource.Line
		outdated   bool
	}{
		{"new start", 2, func(d *resource.Declaration) { d.Parts[0].Since = 2 }, resource.Line{}, true},
		{"new value", 2, func(d *resource.Declaration) { d.Values["p"] = "b" }, resource.Line{}, true},
		{"new check", 2, func(d *resource.Declaration) { d.Checks[0].Port = 81 }, resource.Line{}, true},
		{"retry that changes it", 1, unchanged, resource.Line{Ref: "file:/p", Outcome: resource.OutcomeChanged}, true},
		{"failed apply", 1, unchanged, resource.Line{Ref: "file:/p", Outcome: resource.OutcomeFailed}, true},
		{"periodic apply without changes", 1, unchanged, resource.Line{Ref: "file:/p", Outcome: resource.OutcomeOK}, false},
		{"another placement fails", 1, unchanged, resource.Line{Ref: "file:/other", Outcome: resource.OutcomeFailed}, false},
		{"another placement changes", 2, func(d *resource.Declaration) { d.Values["other"], d.Parts[1].Since = "b", 2 },
			resource.Line{Ref: "file:/other", Outcome: resource.OutcomeChanged}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			var tracker HealthTracker
			expect := func(healthy bool, generation, since int64) {
				t.Helper()
				if all, _ := tracker.Health(); all[0].Healthy != healthy || all[0].Generation != generation || all[0].Since.Unix() != since {
					t.Errorf("got %+v, want healthy=%v at generation %d since %d", all[0], healthy, generation, since)
				}
			}
			fail := func(at int64) { tracker.Record([]Probe{{Reason: "refused"}}, time.Unix(at, 0)) }
			tracker.Applied(declaration(1), resource.Report{}, Moment{})
			tracker.Record([]Probe{{Healthy: true, CaughtUp: true}}, time.Unix(1, 0))
			d := declaration(c.generation)
			c.change(d)
			tracker.Applied(d, resource.Report{Lines: []resource.Line{c.line}}, Moment{})
			if c.outdated {
				expect(true, 0, 1)
				fail(2)
				expect(false, c.generation, 2)
				return
			}
			fail(2)
			fail(3)
			expect(true, 1, 1)
			fail(4)
			expect(false, 1, 4)
		})
	}
}

func TestHealthySinceRestartsOnlyAfterAnInterruption(t *testing.T) {
	var tracker HealthTracker
	for i, step := range []struct {
		name, instance string
		generation     int64
		wantSince      int64
	}{
		{"first probe", "a", 1, 0},
		{"same run", "a", 1, 0},
		{"another placement was applied", "a", 2, 0},
		{"restart between probes", "b", 2, 3},
		{"state unreadable", "", 2, 3},
		{"readable again", "b", 2, 3},
		{"restart by an apply", "c", 3, 6},
	} {
		tracker.Applied(withChecks(step.generation, "p"), resource.Report{}, Moment{})
		changed := tracker.Record([]Probe{{Healthy: true, CaughtUp: true, Instance: step.instance}}, time.Unix(int64(i), 0))
		all, _ := tracker.Health()
		if got := all[0].Since.Unix(); got != step.wantSince || got == int64(i) && !changed {
			t.Errorf("%s: since = %d, changed = %v; want since %d", step.name, got, changed, step.wantSince)
		}
	}
}

func TestRapidProbesCountOncePerSecond(t *testing.T) {
	var tracker HealthTracker
	tracker.Applied(withChecks(1, "p"), resource.Report{}, Moment{})
	tracker.Record([]Probe{{Healthy: true, CaughtUp: true}}, time.Unix(0, 0))
	for elapsed := time.Duration(0); elapsed <= 2*time.Second; elapsed += 100 * time.Millisecond {
		tracker.Record([]Probe{{Reason: "refused"}}, time.Unix(1, 0).Add(elapsed))
		all, _ := tracker.Health()
		if want := elapsed < 2*time.Second; all[0].Healthy != want || all[0].Failing != want {
			t.Fatalf("after failing for %v: %+v", elapsed, all[0])
		}
	}
}

func TestWorkloadHealth(t *testing.T) {
	stopped := false
	d := &resource.Declaration{
		Resources: []resource.Resource{{Service: &resource.Service{Name: "app"}}, {Service: &resource.Service{Name: "job", Running: &stopped}}},
		Checks:    []resource.Check{{ID: "checked", Port: 80}},
	}
	app, job := d.Resources[0].Ref(), d.Resources[1].Ref()
	d.Workloads = []resource.Workload{{ID: "checked", Resources: []resource.Ref{app}}, {ID: "plain", Resources: []resource.Ref{job, app}}}
	targets := probeTargets(d)
	if len(targets) != 2 {
		t.Fatalf("targets = %+v, want one per placement", targets)
	}
	up, down := RunState{Instance: "1"}, RunState{Problem: "app.service failed (exit 3)", Instance: "1"}
	passed := Probe{Healthy: true, CaughtUp: true}
	for _, c := range []struct {
		target  int
		checked Probe
		app     RunState
		want    Probe
	}{
		{1, Probe{}, up, Probe{Healthy: true, CaughtUp: true, Instance: "1"}},
		{1, Probe{}, down, Probe{Reason: down.Problem, Instance: "1"}},
		{0, passed, down, Probe{Reason: down.Problem + ", and another process answers on port 80", Instance: "1"}},
		{0, passed, RunState{Problem: "unreadable", Unknown: true}, Probe{Reason: "unreadable", Serving: true, NoAnswer: true}},
		{0, Probe{Reason: "refused"}, down, Probe{Reason: "refused; " + down.Problem, Instance: "1"}},
	} {
		if got := targets[c.target].Judge(c.checked, map[resource.Ref]RunState{app: c.app, job: {Problem: "stopped"}}); got != c.want {
			t.Errorf("%s with check %+v and service %+v: got %+v, want %+v", targets[c.target].ID, c.checked, c.app, got, c.want)
		}
	}
}

func TestAgentAnswersProbeRequest(t *testing.T) {
	for _, c := range []struct {
		name      string
		healthErr error
		want      string
	}{
		{"accepted", nil, "0s probe, 0s probed"},
		{"rejected", api.Invalid("health", "bad"), "0s probe"},
	} {
		asked := false
		l := newFakeLink(func(_ *fakeLink, call string, _ int64) (a api.LinkResponse, err error) {
			if call == "health" {
				return a, c.healthErr
			}
			if a.NextSeconds = 100; call == "next" && !asked {
				a.Probe, asked = true, true
			}
			return a, nil
		})
		if err := runAgent(l); !errors.Is(err, errStopped) {
			t.Fatal(err)
		}
		if got := strings.Join(l.log, ", "); got != c.want {
			t.Errorf("health %s: got %q, want %q", c.name, got, c.want)
		}
	}
}

func TestClockCheck(t *testing.T) {
	d := &resource.Declaration{Resources: []resource.Resource{{Service: &resource.Service{Name: "chrony.service"}}}, ClockChecks: []string{"time"},
		Workloads: []resource.Workload{{ID: "time", Resources: []resource.Ref{"service:chrony.service"}}, {ID: "other"}}}
	targets := probeTargets(d)
	for _, c := range []struct {
		target        int
		synchronized  bool
		problem, want string
	}{
		{0, true, "", ""},
		{0, false, "", "the clock is not synchronized"},
		{0, false, "chrony has failed", "chrony has failed"},
		{0, true, "chrony has failed", "chrony has failed"},
		{1, false, "", ""},
	} {
		target := targets[c.target]
		p := target.JudgeClock(target.Judge(Probe{}, map[resource.Ref]RunState{"service:chrony.service": {Problem: c.problem}}), c.synchronized)
		if p.Healthy != (c.want == "") || !strings.HasPrefix(p.Reason, c.want) {
			t.Errorf("%+v: got %+v", c, p)
		}
	}
}

// An apply that rewrites a placement's file also keeps systemd busy.
func TestStaleVerdictAwaitsAnAnswer(t *testing.T) {
	up, silent := Probe{Healthy: true, CaughtUp: true}, Probe{Reason: "timed out", NoAnswer: true}
	for _, c := range []struct {
		probes     []Probe
		healthy    bool
		generation int64
	}{
		{[]Probe{silent, silent}, true, 0},
		{[]Probe{silent, silent, up}, true, 2},
		{[]Probe{{Healthy: true, Reason: "timed out", NoAnswer: true}, up}, true, 2}, // its caught_up path
		{[]Probe{silent, silent, silent}, false, 2},
		{[]Probe{silent, {Reason: "refused"}}, false, 2},
	} {
		var tracker HealthTracker
		tracker.Applied(withChecks(1, "p"), resource.Report{}, Moment{})
		tracker.Record([]Probe{up}, time.Unix(1, 0))
		d := withChecks(2, "p")
		d.Checks[0].Port++
		tracker.Applied(d, resource.Report{}, Moment{})
		for i, p := range c.probes {
			tracker.Record([]Probe{p}, time.Unix(int64(2+i), 0))
		}
		if all, _ := tracker.Health(); all[0].Healthy != c.healthy || all[0].Generation != c.generation || c.healthy && all[0].Since.Unix() != 1 {
			t.Errorf("after %v: got %+v, want healthy=%v at generation %d", c.probes, all[0], c.healthy, c.generation)
		}
	}
}

func TestCommandIsAskedIfTheStateIsUnknown(t *testing.T) {
	states := map[resource.Ref]RunState{"service:a": {Problem: "no answer", Unknown: true}, "service:b": {Problem: "stopped"}}
	target := Target{Running: []resource.Ref{"service:a"}}
	if p := target.Judge(Probe{}, states); p.Healthy || !p.NoAnswer {
		t.Errorf("without a command: %+v", p)
	}
	if target.Command = []string{"check"}; !target.Judge(Probe{}, states).Serving {
		t.Error("the command would not be asked")
	}
	target.Running = append(target.Running, "service:b")
	if p := target.Judge(Probe{}, states); p != (Probe{Reason: "stopped", Serving: true}) {
		t.Errorf("with a stopped service: %+v", p)
	}
	if target.Port = 80; target.Judge(Probe{Reason: "timed out", NoAnswer: true}, states).NoAnswer {
		t.Error("a stopped service is no answer if its port times out")
	}
}

func TestStartingPlacementDoesNotHastenOtherCommands(t *testing.T) {
	var tracker HealthTracker
	tracker.Applied(withChecks(1, "settled", "starting"), resource.Report{}, Moment{})
	for i := range tracker.checks {
		tracker.checks[i].Command = []string{"check"}
	}
	runs := map[string]int{}
	for second := range 16 {
		for _, c := range tracker.DueChecks(Moment{Up: time.Duration(second) * time.Second}) {
			runs[c.ID] += len(c.Command)
		}
		tracker.Record([]Probe{{Healthy: true, CaughtUp: true}, {Reason: "starting"}}, time.Unix(int64(second), 0))
	}
	if runs["settled"] != 3 || runs["starting"] != 16 {
		t.Errorf("the commands ran %v times", runs)
	}
}

func TestOwnWorkloadsAreProbed(t *testing.T) {
	d := parseDeclaration(t, `resources: [{service: {name: placed}}, {service: {name: mine}}, {service: {name: idle, running: false}}]`)
	placed := []resource.Ref{"service:placed.service"}
	d.Parts, d.Workloads = []resource.Part{{ID: "p1", Resources: placed}, {ID: resource.OwnPart}}, []resource.Workload{{ID: "p1", Resources: placed}}
	got := probeTargets(d)
	if len(got) != 2 || got[1].ID != resource.OwnPart || !slices.Equal(got[1].Running, []resource.Ref{"service:mine.service"}) {
		t.Errorf("got the targets %+v, want one for p1 and one for mine.service", got)
	}
}

func TestPassedCheckNeedsAProcessOfThePlacement(t *testing.T) {
	target := Target{Check: resource.Check{Port: 80}, Running: []resource.Ref{"service:a", "service:b"}}
	failed, finished := RunState{Problem: "it failed"}, RunState{Finished: true}
	for name, c := range map[string]struct {
		a, b             RunState
		healthy, serving bool
	}{
		"both have failed":           {failed, failed, false, false},
		"only the setup has run":     {finished, failed, false, false},
		"one still runs":             {RunState{}, failed, false, true},
		"one may still run":          {RunState{Problem: "unreadable", Unknown: true}, failed, false, true},
		"one runs after the setup":   {finished, RunState{}, true, false},
		"it checks another's server": {finished, finished, true, false},
	} {
		got := target.Judge(Probe{Healthy: true, CaughtUp: true}, map[resource.Ref]RunState{"service:a": c.a, "service:b": c.b})
		if got.Healthy != c.healthy || got.Serving != c.serving {
			t.Errorf("%s: got %+v, want healthy: %v, serving: %v", name, got, c.healthy, c.serving)
		}
	}
}

func TestReadOnlyDiskMakesItsPlacementsUnhealthy(t *testing.T) {
	disk := resource.Resource{Disk: &resource.DataDisk{Path: "/srv/d"}}
	for name, c := range map[string]struct {
		uses    resource.Resource
		healthy bool
	}{
		"it declares the disk": {disk, false},
		"it has a file on it":  {resource.Resource{File: &resource.File{Path: "/srv/d/f"}}, false},
		"it comes after it":    {resource.Resource{Service: &resource.Service{Name: "a"}, After: []resource.Ref{disk.Ref()}}, false},
		"it mounts it":         {resource.Resource{Container: &resource.Container{Name: "a", Mounts: []resource.Mount{{Source: "/srv/d"}}}}, false},
		"it does not use it":   {resource.Resource{File: &resource.File{Path: "/srv/data"}}, true},
	} {
		d := &resource.Declaration{
			Resources: []resource.Resource{disk, c.uses},
			Parts:     []resource.Part{{ID: "p", Resources: []resource.Ref{c.uses.Ref()}}},
			Checks:    []resource.Check{{ID: "p", Port: 80}},
		}
		got := probeTargets(d)[0].Judge(Probe{Healthy: true, CaughtUp: true}, map[resource.Ref]RunState{disk.Ref(): {Problem: "read-only"}})
		if got.Healthy != c.healthy || !got.Passes() {
			t.Errorf("%s: got %+v, want a passed check and healthy: %v", name, got, c.healthy)
		}
	}
}
