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

	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	runIfSubprocess()
	os.Exit(m.Run())
}

// A small fleet completes all phases and passes the final verification, and every
// list of another can be measured.
func TestSmallFleet(t *testing.T) {
	testbed.Extended(t)
	testbed.DependOnProgram(t, "musterd")
	program := filepath.Join(t.TempDir(), "musterd")
	if out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", program, "muster.internal/cmd/musterd").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	results := filepath.Join(t.TempDir(), "results.json")
	if err := run(t.Context(), settings{hosts: 5, program: program, results: results, budget: fastBudget}); err != nil {
		t.Fatal(err)
	}
	all, err := loadResults(results)
	if err != nil || len(all) != 1 {
		t.Fatalf("%d results, error %v", len(all), err)
	}
	if c := all[0].Phases[deployPhase]; c.Declarations < 5 || c.Applies < 5 || c.MostBytes == 0 || c.AuditEntries == 0 || c.Growth <= 0 {
		t.Errorf("the deployment was not counted: %+v", c)
	}
	for _, name := range []string{killPhase, powerPhase} {
		if got := all[0].Phases[name].Requests; got != 1 {
			t.Errorf("%s: each node returned with %v requests, want 1", name, got)
		}
	}
	if got := all[0].Phases[renewPhase].Requests; got != 2 {
		t.Errorf("each node renewed its certificate and polled with %v requests, want 2", got)
	}
	if err := compareReads(t.Context(), settings{hosts: 2, program: program, samples: 1, offline: true}); err != nil {
		t.Fatal(err)
	}
	if err := measurePackages(t.Context(), settings{hosts: 3, program: program, samples: 1}, 2); err != nil {
		t.Fatal(err)
	}
}

// baselineOutput is the output of two runs that were stopped early. The second has a column of requests.
const baselineOutput = `1000 hosts, one musterd, SQLite
phase                time s    CPU s      peak declared  applied  per node   audit    growth   operator: median, slowest
idle                   60.0     2.00  491.0 MB        0        0    1.5 kB       0  159.7 kB   4ms, 33ms
  21 of 100 replicas have version 2
rollout               527.6    40.00  519.8 MB        0        0   50.0 kB     290  -16.4 kB   7ms, 3.03s; slowest host call 10.405s
10000 hosts, one musterd, SQLite
idle                  120.0    48.00 1672.0 MB        0        0     0.00    1.5 kB       0    1.2 MB   4ms, 33ms
`

func TestGoalsCompareRuns(t *testing.T) {
	const s = time.Second
	file, baselineFile := filepath.Join(t.TempDir(), "results.json"), filepath.Join(t.TempDir(), "baseline")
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
	if err := os.WriteFile(baselineFile, []byte(baselineOutput), 0o600); err != nil {
		t.Fatal(err)
	}
	baseline, err := loadBaseline(baselineFile)
	if err != nil {
		t.Fatal(err)
	}
	var got strings.Builder
	for _, g := range goalsOf(all, baseline) {
		fmt.Fprintf(&got, "%s = %.3g of %g\n", g.What, g.Measured, g.Limit)
	}
	want := `A replica fails or a node joins, among 1,000: declarations to others = 1 of 0
The same: applies on others = 2 of 0
The same: most kB to another node = 1 of 2
The same: additional audit entries among 10,000 = 1 of 0
A replica fails among 10,000: CPU beyond idle, in answer floors = 2 of 3
A node joins among 10,000: CPU beyond idle, in answer floors = 4 of 3
10,000 idle: CPU / baseline's = 0.25 of 0.5
The control plane restarts under 10,000: requests per node = 1 of 1
10,000 return after a power loss: requests per node = 1.5 of 1
The same: CPU, in TLS floors = 2 of 2.5
Peak memory with 10,000, in TLS floors = 2.8 of 3
Rollout on 1,000: CPU / baseline's = 0.25 of 0.5
The same: bytes per node / baseline's = 0.6 of 0.5
Three replicas, 5,000 nodes: CPU / one's, in the worst phase with work (deploy) = 1.6 of 1.5
`
	if got.String() != want {
		t.Errorf("got\n%s\nwant\n%s", &got, want)
	}
}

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
	if took := time.Since(start); err != nil || used == 0 || used > took/2 { // the margin allows for a late last stop
		t.Errorf("the process used %v of CPU time in %v, error %v", used, took, err)
	}
}
