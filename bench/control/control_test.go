//go:build linux

package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/bench/measure"
	"muster.internal/internal/testbed/expect"

	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	runIfSubprocess()
	os.Exit(m.Run())
}

// The benchmark runs against a real musterd with five hosts. It must complete all phases, and record plausible costs for them. Its two
// other modes, which measure reads and package lists, must also run without an error.
func TestSmallFleet(t *testing.T) {
	testbed.Extended(t)
	testbed.DependOnProgram(t, "musterd")
	program := filepath.Join(t.TempDir(), "musterd")
	out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", program, "muster.internal/cmd/musterd").CombinedOutput()
	if err != nil {
		t.Fatalf("building musterd: %v: %s", err, out)
	}

	const hosts = 5
	file := filepath.Join(t.TempDir(), "results.json")
	expect.NoError(t, "run", run(t.Context(), settings{hosts: hosts, program: program, results: file, budget: fastBudget}))
	results, err := loadResults(file)
	expect.NoError(t, "loadResults", err)
	expect.Len(t, "the results", results, 1)
	phases := results[0].Phases

	deploy := phases[deployPhase]
	if deploy.Declarations < hosts || deploy.Applies < hosts {
		t.Errorf("the deployment cost %+v, want a declaration and an apply for each of %d hosts", deploy, hosts)
	}
	if deploy.MostBytes == 0 || deploy.AuditEntries == 0 || deploy.Growth <= 0 {
		t.Errorf("the deployment cost %+v, want some traffic, audit entries and growth", deploy)
	}
	expect.Equal(t, "the requests of a node after a restart", phases[killPhase].Requests, 1)
	expect.Equal(t, "the requests of a node after a power loss", phases[powerPhase].Requests, 1)
	expect.Equal(t, "the requests of a node to renew its certificate and poll", phases[renewPhase].Requests, 2)

	expect.NoError(t, "compareReads", compareReads(t.Context(), settings{hosts: 2, program: program, samples: 1, offline: true}))
	expect.NoError(t, "measurePackages", measurePackages(t.Context(), settings{hosts: 3, program: program, samples: 1}, 2))
}

// The goals are computed from saved runs of several sizes. Each line of want gives a goal, its
// measured value and its limit.
func TestGoalsCompareRuns(t *testing.T) {
	const s = time.Second
	file := filepath.Join(t.TempDir(), "results.json")
	var all []result
	for _, r := range []result{
		{Hosts: 1000, Phases: map[string]cost{rolloutPhase: {CPU: 99 * s}}}, // replaced by the next run of this size
		{Hosts: 10000, Floors: floors{TLS: 10 * s, PeakMemory: 500, Answer: s / 2}, Phases: map[string]cost{
			idlePhase:  {Time: 60 * s, CPU: 6 * s, PeakMemory: 1400},
			failPhase:  {Time: 10 * s, CPU: 2 * s, AuditEntries: 3},
			joinPhase:  {Time: 30 * s, CPU: 5 * s, AuditEntries: 16},
			killPhase:  {Requests: 1},
			powerPhase: {CPU: 20 * s, Requests: 1.5},
		}},
		{Hosts: 1000, Phases: map[string]cost{
			failPhase:    {Declarations: 1, MostBytes: 900, AuditEntries: 2},
			joinPhase:    {Applies: 2, MostBytes: 1000, AuditEntries: 16},
			rolloutPhase: {CPU: 10 * s, MeanBytes: 30_000},
		}},
		{Hosts: 5000, Replicas: 1, Phases: map[string]cost{idlePhase: {CPU: s}, deployPhase: {CPU: 10 * s}, rolloutPhase: {CPU: 10 * s}}},
		{Hosts: 5000, Replicas: 3, Phases: map[string]cost{idlePhase: {CPU: 3 * s}, deployPhase: {CPU: 16 * s}, rolloutPhase: {CPU: 11 * s}}},
	} {
		var err error
		if all, err = addResult(file, r); err != nil {
			t.Fatal(err)
		}
	}
	want := `A replica fails or a node joins, among 1,000: declarations to others = 1 of 0
The same: applies on others = 2 of 0
The same: most kB to another node = 1 of 2
The same: additional audit entries among 10,000 = 1 of 0
A replica fails among 10,000: CPU beyond idle, in answer floors = 2 of 3
A node joins among 10,000: CPU beyond idle, in answer floors = 4 of 3
The control plane restarts under 10,000: requests per node = 1 of 1
10,000 return after a power loss: requests per node = 1.5 of 1
The same: CPU, in TLS floors = 2 of 2.5
Peak memory with 10,000, in TLS floors = 2.8 of 3
Three replicas, 5,000 nodes: CPU / one's, in the worst phase with work (deploy) = 1.6 of 1.5
`
	expect.Equal(t, "the goals", describeGoals(goalsOf(all, nil)), want)
}

func describeGoals(goals measure.Goals) string {
	var text strings.Builder
	for _, g := range goals {
		fmt.Fprintf(&text, "%s = %.3g of %g\n", g.What, g.Measured, g.Limit)
	}
	return text.String()
}

// runWith returns a run of 1,000 hosts, in which each phase with work and the idle phase have the same cost.
func runWith(each cost) result {
	r := result{Hosts: 1000, Phases: map[string]cost{idlePhase: each}}
	for _, name := range phasesWithWork {
		r.Phases[name] = each
	}
	return r
}

func TestGoalsCompareWithTheBaseline(t *testing.T) {
	const s = time.Second
	was := runWith(cost{Time: 60 * s, CPU: 10 * s, PeakMemory: 100, MeanBytes: 1000})
	is := runWith(cost{Time: 30 * s, CPU: 4 * s, PeakMemory: 110, MeanBytes: 900})
	is.Phases[deployPhase] = cost{CPU: 13 * s}
	want := `1,000 nodes: CPU / baseline's, in the worst phase with work (deploy) = 1.3 of 1.2
The same: idle CPU / baseline's = 0.8 of 1.2
The same: peak memory / baseline's = 1.1 of 1.2
The same: duration of the rollout / baseline's = 0.5 of 1.2
The same: bytes per node in the rollout / baseline's = 0.9 of 1.2
`
	expect.Contains(t, "the goals", describeGoals(goalsOf([]result{is}, []result{was})), want)
}

// starve limits a busy process to a share of one CPU, here a tenth for one second.
func TestStarve(t *testing.T) {
	cmd := exec.Command("sh", "-c", "while :; do :; done")
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer stopSubprocess(cmd)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	start := time.Now()
	starve(ctx, cmd.Process.Pid, 0.1)
	used, err := readCPUClock(cmd.Process.Pid)
	expect.NoError(t, "readCPUClock", err)
	if took := time.Since(start); used == 0 || used > took/2 { // the margin allows for a late last stop
		t.Errorf("the process used %v of CPU time in %v, want about a tenth", used, took)
	}
}
