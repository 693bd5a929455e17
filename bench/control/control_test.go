//go:build linux

package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestMain(m *testing.M) {
	runIfSubprocess()
	os.Exit(m.Run())
}

// A small fleet completes all phases and passes the final verification, and every
// list of another can be measured.
func TestSmallFleet(t *testing.T) {
	program := filepath.Join(t.TempDir(), "musterd")
	if out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", program, "muster.internal/cmd/musterd").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if _, err := run(t.Context(), settings{hosts: 5, program: program}); err != nil {
		t.Fatal(err)
	}
	if err := compareReads(t.Context(), settings{hosts: 2, program: program, samples: 1, offline: true}); err != nil {
		t.Fatal(err)
	}
}

func TestCompareWithSavedOutput(t *testing.T) {
	base := parseResult(`100 hosts on one musterd, embedded store
enrolled                  13.7 s  CPU   8.00 s ( 59.6 %)  memory   83 MB, at most 1000  store  48.2 MB  worst answer: operator 42ms
9 polls failed before musterd restarted; all 100 hosts reconnected within 1.0 s of the restart
a new version              3.7 s  CPU  40.00 s ( 59.6 %)  memory   83 MB, peak  500  store  48.2 MB  max latency: operator 42ms
`)
	r := result{phases: []phaseCost{{"enroll", 8, 100}, {updatePhase, 10, 600}}}
	var out strings.Builder
	if err := printRatios(&out, base, r); err != nil || !strings.HasSuffix(out.String(), "peak memory: 0.60 of the baseline; CPU time to update a module: 0.25\n") {
		t.Errorf("error %v, output:\n%s", err, &out)
	}
	if base.phases = base.phases[:1]; printRatios(&out, base, r) == nil {
		t.Error("an incomplete baseline was accepted")
	}
}
