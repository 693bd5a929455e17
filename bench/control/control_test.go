//go:build linux

package main

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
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

func TestGoalsCompareRuns(t *testing.T) {
	file := filepath.Join(t.TempDir(), "results.json")
	var all []result
	for _, r := range []struct{ hosts, replicas, seconds int }{{1000, 0, 99}, {10000, 0, 120}, {1000, 0, 10}, {10000, 1, 100}, {10000, 3, 160}} {
		var err error
		c := cost{CPU: time.Duration(r.seconds) * time.Second}
		if all, err = addResult(file, result{Hosts: r.hosts, Replicas: r.replicas, Phases: map[string]cost{rolloutPhase: c}}); err != nil {
			t.Fatal(err)
		}
	}
	var out strings.Builder
	if err := printGoals(&out, all); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		`rollout, 10000 nodes +CPU time per node / that with 1000 nodes +1.2 +1.5 +met`,
		`rollout, 10000 nodes +CPU time of 3 replicas / that of 1 +1.6 +1.5 +MISSED`,
	} {
		if !regexp.MustCompile(want).MatchString(out.String()) {
			t.Errorf("no line matches %q:\n%s", want, &out)
		}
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
