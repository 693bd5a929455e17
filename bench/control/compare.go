//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strconv"
	"strings"
)

// updatePhase names the phase that delivers one module version to every node.
const updatePhase = "update module"

// A result holds the figures of one run that are compared. Wall time is not among them,
// because it depends on what else the machine is doing.
type result struct {
	setup  string // the first line of the output
	phases []phaseCost
}

type phaseCost struct {
	name               string
	cpuSeconds, peakMB float64
}

// phaseLine matches a phase in the output of this program. Early versions wrote "at most" for
// "peak".
var phaseLine = regexp.MustCompile(`(?m)^(\S.*?) +[\d.]+ s  CPU +([\d.]+) s .* MB, (?:peak|at most) +(\d+) `)

// parseResult reads the saved output of a run. If it has several, the last one counts.
func parseResult(output string) (r result) {
	for line := range strings.Lines(output) {
		if strings.Contains(line, " hosts on ") {
			r = result{setup: strings.TrimSpace(line)}
		} else if m := phaseLine.FindStringSubmatch(line); m != nil {
			cpu, _ := strconv.ParseFloat(m[2], 64)
			peak, _ := strconv.ParseFloat(m[3], 64)
			r.phases = append(r.phases, phaseCost{m[1], cpu, peak})
		}
	}
	return r
}

// compare runs the benchmark and prints its ratios to s.against.
func compare(ctx context.Context, s settings) error {
	base, err := loadBaseline(ctx, s)
	if err != nil {
		return err
	}
	r, err := run(ctx, s)
	if len(r.phases) == 0 {
		return err
	}
	return errors.Join(err, printRatios(os.Stdout, base, r)) // also for an interrupted run
}

// loadBaseline runs s.against if it is a program, and otherwise reads it as saved output.
func loadBaseline(ctx context.Context, s settings) (result, error) {
	content, err := os.ReadFile(s.against)
	if err != nil {
		return result{}, err
	}
	if bytes.HasPrefix(content, []byte("\x7fELF")) {
		s.program = s.against
		return run(ctx, s)
	}
	base := parseResult(string(content))
	if !strings.HasPrefix(base.setup, fmt.Sprint(s.hosts, " hosts ")) {
		return base, fmt.Errorf("cannot compare with %s: it is neither a musterd nor the output of a run with %d hosts", s.against, s.hosts)
	}
	return base, nil
}

// printRatios compares two runs. Phases are matched by position, because their names have changed.
func printRatios(w io.Writer, base, r result) error {
	if len(base.phases) < len(r.phases) {
		return fmt.Errorf("cannot compare %d phases with the baseline's %d; record it again", len(r.phases), len(base.phases))
	}
	fmt.Fprintf(w, "\n%-22s %8s %8s %6s   %8s %8s %6s\n", "", "CPU s", "baseline", "ratio", "peak MB", "baseline", "ratio")
	var cpuRatio, peak, basePeak float64
	for i, p := range r.phases {
		b := base.phases[i]
		fmt.Fprintf(w, "%-22s %8.2f %8.2f %6.2f   %8.0f %8.0f %6.2f\n", p.name, p.cpuSeconds, b.cpuSeconds, p.cpuSeconds/b.cpuSeconds, p.peakMB, b.peakMB, p.peakMB/b.peakMB)
		if peak, basePeak = max(peak, p.peakMB), max(basePeak, b.peakMB); p.name == updatePhase {
			cpuRatio = p.cpuSeconds / b.cpuSeconds
		}
	}
	_, err := fmt.Fprintf(w, "peak memory: %.2f of the baseline; CPU time to update a module: %.2f\n", peak/basePeak, cpuRatio)
	return err
}
