package burnin

import (
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

var start = time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)

func passed(part string, speed int64) api.BurnInCheck {
	return api.BurnInCheck{Part: part, Kind: "kind", State: api.BurnInPassed, Seconds: 3600, Speed: speed}
}

func running() *api.BurnIn {
	return &api.BurnIn{BurnInOrder: api.BurnInOrder{ID: "b1", Seconds: 3600}, State: api.BurnInRunning, RequestedAt: start}
}

func TestOutcome(t *testing.T) {
	type checks = []api.BurnInCheck
	memory, disk := passed(api.BurnInMemory, 1), passed("disk/A", 1)
	with := func(c api.BurnInCheck, s api.BurnInState, seconds float64, problem string) api.BurnInCheck {
		c.State, c.Seconds, c.Problem = s, seconds, problem
		return c
	}
	for _, c := range []struct {
		name       string
		checks     checks
		after      time.Duration
		state      api.BurnInState
		problem    string
		conditions string
		unchecked  bool
	}{
		{"pass", checks{memory, disk}, time.Hour, api.BurnInPassed, "", "", false},
		{"remote disk", checks{memory, disk, with(disk, api.BurnInSkipped, 0, "remote")}, time.Hour,
			api.BurnInPassed, "", "", false},
		{"success after a signal", checks{with(memory, api.BurnInPassed, 3000, ""), disk}, time.Hour,
			api.BurnInIncomplete, "memory: the test stopped after 3000 of 3600 seconds", "warning incomplete", true},
		{"too early", checks{memory, disk}, 30 * time.Minute, api.BurnInIncomplete, "after only 30 min",
			"warning incomplete", true},
		{"no checks", nil, time.Hour, api.BurnInIncomplete, "did not test its memory", "warning incomplete", true},
		{"skipped memory", checks{with(memory, api.BurnInSkipped, 0, "")}, time.Hour,
			api.BurnInIncomplete, "did not test its memory", "warning incomplete", true},
		{"still running", checks{memory, with(disk, api.BurnInRunning, 0, "")}, time.Hour,
			api.BurnInIncomplete, "disk/A: the test did not finish", "warning incomplete", true},
		{"unknown state", checks{memory, with(disk, "fine", 3600, "")}, time.Hour,
			api.BurnInIncomplete, "unknown state", "warning incomplete", true},
		{"too many", slices.Repeat(checks{memory}, api.MaxBurnInChecks+1), time.Hour,
			api.BurnInIncomplete, "more than 255 disks", "warning incomplete", true},
		{"a disk is left out", checks{memory}, time.Hour,
			api.BurnInIncomplete, "tested 0 of its 1 disk", "warning incomplete", true},
		{"fault", checks{memory, with(disk, api.BurnInFailed, 0, "EIO\x1b\n")}, time.Hour,
			api.BurnInFailed, "disk/A: EIO", "critical disk/A", false},
		{"fault and a missing tool",
			checks{with(memory, api.BurnInIncomplete, 0, "no tool"), with(disk, api.BurnInFailed, 0, "EIO")},
			time.Minute, api.BurnInFailed, "disk/A: EIO", "critical disk/A", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			b, now := running(), start.Add(c.after)
			e, problem := Observe(b, api.BurnInReport{Done: true, Checks: c.checks}, 1, now)
			if _, err := End(b, e, problem, now); err != nil || b.State != c.state ||
				!strings.Contains(b.Problem, c.problem) || !api.Printable(b.Problem) {
				t.Fatalf("%s (%q), error %v", b.State, b.Problem, err)
			}
			r, found := Conditions(b), ""
			for _, f := range r.Findings {
				found += string(f.Severity) + " " + f.Key
			}
			if found != c.conditions || (r.Unchecked != nil) != c.unchecked {
				t.Errorf("conditions %q, unchecked %v", found, r.Unchecked)
			}
		})
	}
}

func TestAFaultOutranksACancellation(t *testing.T) {
	b := running()
	Observe(b, api.BurnInReport{Checks: []api.BurnInCheck{
		{Part: api.BurnInMemory, State: api.BurnInRunning}, {Part: "disk/A", State: api.BurnInFailed, Problem: "EIO"},
	}}, 1, start)
	if e, err := End(b, lifecycle.CancelBurnIn, "canceled", start); e != lifecycle.FailBurnIn || err != nil ||
		b.Checks[0].State != api.BurnInIncomplete {
		t.Errorf("%s, %v, %+v", e, err, b)
	}
}

func TestReportsCannotPostponeTheDeadlineForever(t *testing.T) {
	for after, want := range map[time.Duration]time.Duration{time.Minute: 16 * time.Minute,
		119 * time.Minute: 2 * time.Hour} {
		if got := Deadline(running(), start.Add(after)).Sub(start); got != want {
			t.Errorf("after %v, the deadline is at %v, want %v", after, got, want)
		}
	}
}

func TestCompare(t *testing.T) {
	machine := func(memory int64, disks ...int64) *api.BurnIn {
		b := &api.BurnIn{State: api.BurnInPassed, Checks: []api.BurnInCheck{passed(api.BurnInMemory, memory)}}
		for _, speed := range disks {
			b.Checks = append(b.Checks, passed("disk/A", speed))
		}
		return b
	}
	slowParts := func(runs []*api.BurnIn) (all [][2]int) {
		for i, b := range runs {
			for k, c := range b.Checks {
				if c.Slow {
					all = append(all, [2]int{i, k})
				}
			}
		}
		return all
	}
	// The first has slow memory, the second a slow disk, and the third is at the limit. The fourth claims many fast disks.
	runs := []*api.BurnIn{machine(20000, 500), machine(40000, 500, 120, 500), machine(28000, 350),
		machine(40000, slices.Repeat([]int64{9000}, 100)...)}
	if changed := Compare(runs, nil); len(changed) > 0 {
		t.Fatalf("compared with three peers: %+v", changed[0])
	}
	other := machine(100, 1)
	other.Checks[0].Kind, other.Checks[1].Kind = "fewer CPUs", "another model"
	runs = append(runs, machine(40000, 500), other)
	if changed := Compare(runs, nil); len(changed) != 5 || !slices.Equal(slowParts(runs), [][2]int{{0, 0}, {1, 2}}) {
		t.Fatalf("%d changed, and these are slow: %v", len(changed), slowParts(runs))
	}
	if got := Conditions(runs[1]).Findings; len(got) != 1 || got[0].Severity != api.SeverityWarning ||
		got[0].Message != "disk/A is slow: 120 B/s, against a median of 500 B/s for this model" {
		t.Errorf("conditions: %+v", got)
	}
	if changed := Compare(runs, nil); len(changed) > 0 {
		t.Errorf("a verdict changed: %+v", changed[0])
	}
}

func TestVolumesAreComparedWithThoseOfTheirSize(t *testing.T) {
	var runs []*api.BurnIn
	for range minPeers + 1 {
		small, large := passed("disk/A", 180), passed("disk/B", 2000)
		small.Size, large.Size = 300, 3800
		runs = append(runs, &api.BurnIn{Checks: []api.BurnInCheck{small, large}})
	}
	Compare(runs, nil)
	for _, c := range runs[0].Checks {
		if c.Slow || c.PeerSpeed != c.Speed {
			t.Errorf("got %+v", c)
		}
	}
}
