//go:build linux

package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
)

// A result holds the figures of one run.
type result struct {
	Hosts    int // not counting the host that joins during the run
	Replicas int // on PostgreSQL; 0 for SQLite
	Phases   map[string]cost
	Floors   floors
}

// setup describes the size of the fleet and the control plane of a run.
func (r result) setup() string {
	if r.Replicas == 0 {
		return fmt.Sprintf("%d hosts, one musterd, SQLite", r.Hosts)
	}
	return fmt.Sprintf("%d hosts, %d musterd, PostgreSQL", r.Hosts, r.Replicas)
}

// loadResults reads the results of earlier runs. It returns none if file is "" or does not exist.
func loadResults(file string) (all []result, err error) {
	text, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("cannot read the results in %s: %w", file, err)
	}
	if err := json.Unmarshal(text, &all); err != nil {
		return nil, fmt.Errorf("cannot read the results in %s: %w", file, err)
	}
	return all, nil
}

// addResult adds r to the results in file, where it replaces an earlier run with the same setup. If
// file is "", nothing is saved. addResult returns all results, sorted by the number of hosts and
// then by the number of replicas. They include r even after an error, so that it can be printed.
func addResult(file string, r result) ([]result, error) {
	all, err := loadResults(file)
	all = append(slices.DeleteFunc(all, func(o result) bool { return o.setup() == r.setup() }), r)
	slices.SortFunc(all, func(a, b result) int { return cmp.Or(a.Hosts-b.Hosts, a.Replicas-b.Replicas) })
	if err != nil {
		return all, err
	}
	if file == "" {
		return all, nil
	}
	text, err := json.MarshalIndent(all, "", "\t")
	if err != nil {
		return all, err
	}
	return all, os.WriteFile(file, text, 0o644)
}

// printPhaseTable prints a Markdown table with the CPU seconds of each run's phases, and with the duration
// and the peak memory in the largest run on SQLite. It scales the idle phase to one minute.
func printPhaseTable(w io.Writer, all []result) {
	_, large := onSQLite(all)
	printRow := func(first string, cell func(r result) string, last ...string) {
		cells := []string{first}
		for _, r := range all {
			cells = append(cells, cell(r))
		}
		fmt.Fprintf(w, "| %s |\n", strings.Join(append(cells, last...), " | "))
	}
	seconds := func(d time.Duration) string {
		if d >= 10*time.Second {
			return fmt.Sprintf("%.0f", d.Seconds())
		}
		return fmt.Sprintf("%.2f", d.Seconds())
	}
	megabytes := func(n int64) string { return formatCount(int(n / 1e6)) }

	printRow("CPU seconds", func(r result) string {
		if r.Replicas == 0 {
			return formatCount(r.Hosts) + " nodes"
		}
		return fmt.Sprintf("%s: %s + PostgreSQL", formatCount(r.Hosts), api.Count(r.Replicas, "replica"))
	}, formatCount(large.Hosts)+": seconds taken", "Peak MB")
	fmt.Fprintln(w, "|"+strings.Repeat("---|", len(all)+3))
	for _, p := range new(fleet).workingPhases(settings{}) {
		name, costOf := p.name, func(r result) cost { return r.Phases[p.name] }
		if p.name == idlePhase {
			name, costOf = "an idle minute", func(r result) cost { return r.idleCost(time.Minute) }
		}
		printRow(name, func(r result) string {
			if r.Replicas == 0 {
				return seconds(costOf(r).CPU)
			}
			return seconds(costOf(r).CPU) + "+" + seconds(costOf(r).PostgresCPU)
		}, seconds(costOf(large).Time), megabytes(costOf(large).PeakMemory))
	}
	printRow("TLS floor", func(r result) string { return seconds(r.Floors.TLS) }, "", megabytes(large.Floors.PeakMemory))
	printRow("answer floor", func(r result) string { return seconds(r.Floors.Answer) }, "", "")
}

// formatCount returns n, which must be below a million, with a comma before its last three digits.
func formatCount(n int) string {
	if n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%d,%03d", n/1000, n%1000)
}
