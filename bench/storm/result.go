//go:build linux

package main

import (
	"errors"
	"fmt"
	"io"
	"time"

	"muster.internal/bench/measure"
)

// maxGrowth limits the servers' CPU time per machine in the large storm, as a multiple of their CPU
// time per machine in the small storm.
const maxGrowth = 1.3

// A result describes one storm.
type result struct {
	name                  string
	machines, finished    int
	offers                []time.Duration // time from power-on to each machine's first DHCP offer, ascending
	failures              []error         // failed boots and failed calls of the operator
	elapsed               time.Duration
	controlCPU, booterCPU time.Duration
}

const tableHeader = "storm                   machines  finished  failures  last offer s  time s  CPU ms per machine: musterd  booter"

func (r result) String() string {
	var slowest time.Duration
	if n := len(r.offers); n > 0 {
		slowest = r.offers[n-1]
	}
	return fmt.Sprintf("%-22s  %8d  %8d  %8d  %12.1f  %6.1f  %27.2f  %6.2f", r.name, r.machines, r.finished, len(r.failures),
		slowest.Seconds(), r.elapsed.Seconds(), r.perMachine(r.controlCPU), r.perMachine(r.booterCPU))
}

// perMachine returns a machine's share of cpu, in milliseconds.
func (r result) perMachine(cpu time.Duration) float64 {
	return 1000 * cpu.Seconds() / float64(r.machines)
}

// check returns an error unless every machine finished at its first attempt.
func (r result) check() error {
	var missed []error
	if r.finished != r.machines {
		missed = append(missed, fmt.Errorf("%s: only %d of %d machines finished", r.name, r.finished, r.machines))
	}
	if n := len(r.failures); n > 0 {
		examples := errors.Join(r.failures[:min(n, 5)]...)
		missed = append(missed, fmt.Errorf("%s: %d failures among %d machines, such as:\n%w", r.name, n, r.machines, examples))
	}
	return errors.Join(missed...)
}

// judge prints how much the CPU time per machine grows from each small storm to the corresponding
// large storm. It returns an error that lists the missed goals.
func judge(w io.Writer, small, large []result) error {
	var goals measure.Goals
	var missed []error
	failures := 0
	for i, l := range large {
		s := small[i]
		ratio := l.perMachine(l.controlCPU+l.booterCPU) / s.perMachine(s.controlCPU+s.booterCPU)
		goals.Add(ratio, maxGrowth, "Boot storm of %d, %s: CPU per machine / that of %d", l.machines, l.name, s.machines)
		if !goals[i].IsMet() {
			missed = append(missed, fmt.Errorf("%s: the ratio of %.2f misses the goal", l.name, ratio))
		}
		missed = append(missed, s.check(), l.check())
		for _, r := range []result{s, l} {
			failures += max(len(r.failures), r.machines-r.finished)
		}
	}
	goals.Add(float64(failures), 0, "Failures in those storms")
	return errors.Join(goals.Report(w), errors.Join(missed...))
}
