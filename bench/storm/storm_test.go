//go:build linux

package main

import (
	"io"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
)

// The firmware's delays are shortened, so on a busy host it may give up and start again. The
// test therefore does not count failures.
func TestSmallHall(t *testing.T) {
	testbed.Part(t, "servers")
	bin := t.TempDir()
	if out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", bin, "muster.internal/cmd/musterd", "muster.internal/cmd/muster-booter").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	s := settings{musterd: filepath.Join(bin, "musterd"), booter: filepath.Join(bin, "muster-booter"), timeout: 5 * time.Minute, speed: 20}
	results, err := measureHall(t.Context(), s, 4)
	if err != nil || len(results) != 2 {
		t.Fatalf("%d results, error %v", len(results), err)
	}
	for i, r := range results {
		if r.finished != 4 || len(r.offers) != 4 || r.booterCPU <= 0 || (r.controlCPU > 0) != (i == 0) {
			t.Errorf("got\n%s\n%s", tableHeader, r)
		}
	}
}

func TestJudge(t *testing.T) {
	small := result{name: "unknown", machines: 100, finished: 100, controlCPU: 900 * time.Millisecond, booterCPU: 100 * time.Millisecond}
	for want, large := range map[string]result{
		"":                 {finished: 1000, controlCPU: 11 * time.Second, booterCPU: time.Second},
		"ratio of 1.40":    {finished: 1000, controlCPU: 9 * time.Second, booterCPU: 5 * time.Second},
		"only 999 of 1000": {finished: 999, controlCPU: time.Second},
		"no boot offer":    {finished: 1000, controlCPU: time.Second, failures: []error{sim.ErrNoOffer}},
	} {
		large.machines = 1000
		err := judge(io.Discard, []result{small}, []result{large})
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
