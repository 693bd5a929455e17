//go:build linux

package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"slices"
	"text/tabwriter"
	"time"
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

// baseline is the result of commit 9a89d200, which put the DNS zone and the overlay's peers into
// every declaration. Its CPU time is comparable only on the machine that
// docs/contributing/benchmarks.md describes.
var baseline = result{Hosts: 1000, Phases: map[string]cost{
	failPhase: {CPU: 41560 * time.Millisecond, Growth: 186_003_456},
}}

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

// A goalTable prints measurements beside their upper limits.
type goalTable struct{ *tabwriter.Writer }

func (t goalTable) add(work string, r result, what string, measured, limit float64) {
	verdict := "MISSED"
	if measured <= limit {
		verdict = "met"
	}
	fmt.Fprintf(t, "%s, %d nodes\t%s\t%.4g\t%g\t%s\n", work, r.Hosts, what, measured, limit, verdict)
}

func (t goalTable) skip(work, need string) {
	fmt.Fprintf(t, "%s\tnot measured: it needs %s\t\t\t\n", work, need)
}

func ratio[T ~int64](a, b T) float64 { return float64(a) / float64(b) }

// printGoals prints whether the results, sorted as by addResult, meet each goal. The goals are meant
// for runs with 1,000 and 10,000 nodes. Whatever their sizes, the smallest and the largest run on
// SQLite are used in place of those two runs.
func printGoals(w io.Writer, all []result) error {
	t := goalTable{tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)}
	fmt.Fprint(t, "\nwork\tfigure\tmeasured\tat most\t\n")
	sqlite := slices.DeleteFunc(slices.Clone(all), func(r result) bool { return r.Replicas > 0 })
	if len(sqlite) > 0 {
		small, large := sqlite[0], sqlite[len(sqlite)-1]
		t.addSmallChange(failPhase, small, large)
		t.addSmallChange(joinPhase, small, large)
		t.addWholeFleet(small, large)
	}
	t.addReplicas(all)
	return t.Flush()
}

// addSmallChange adds the goals for the named phase, in which only one node or placement changes.
func (t goalTable) addSmallChange(name string, small, large result) {
	c := small.Phases[name]
	t.add(name, small, "declarations on other nodes", float64(c.Declarations), 0)
	t.add(name, small, "applies on other nodes", float64(c.Applies), 0)
	t.add(name, small, "most kB to another node", float64(c.MostBytes)/1e3, 2)
	if before, found := baseline.Phases[name]; !found || small.Hosts != baseline.Hosts {
		t.skip(name+", against 9a89d200", "a baseline with as many nodes")
	} else {
		t.add(name, small, "CPU time / that of 9a89d200", ratio(c.CPU, before.CPU), 0.1)
		t.add(name, small, "database growth / that of 9a89d200", ratio(c.Growth, before.Growth), 0.01)
	}
	if small.Hosts < large.Hosts {
		t.add(name, large, fmt.Sprintf("audit entries, against those with %d nodes", small.Hosts),
			float64(large.Phases[name].AuditEntries), float64(c.AuditEntries))
	}
	t.add(name, large, "CPU time / floor for answering every poll", ratio(large.Phases[name].CPU, large.Floors.Answer), 3)
}

// addWholeFleet adds the goals for the rollout, the power loss and the peak memory.
func (t goalTable) addWholeFleet(small, large result) {
	if small.Hosts < large.Hosts {
		perNode := func(r result) time.Duration { return r.Phases[rolloutPhase].CPU / time.Duration(r.Hosts) }
		t.add(rolloutPhase, large, fmt.Sprintf("CPU time per node / that with %d nodes", small.Hosts),
			ratio(perNode(large), perNode(small)), 1.5)
	} else {
		t.skip(rolloutPhase, "-results, and runs of two sizes")
	}
	t.add(powerPhase, large, "CPU time / TLS floor", ratio(large.Phases[powerPhase].CPU, large.Floors.TLS), 2.5)
	var peak int64
	for _, c := range large.Phases {
		peak = max(peak, c.PeakMemory)
	}
	t.add("all phases", large, "peak memory / TLS floor", ratio(peak, large.Floors.PeakMemory), 3)
}

// addReplicas compares a run with three replicas to a run with one replica and as many hosts. It
// uses the largest fleet for which both runs exist.
func (t goalTable) addReplicas(all []result) {
	for _, three := range slices.Backward(all) {
		i := slices.IndexFunc(all, func(r result) bool { return r.Hosts == three.Hosts && r.Replicas == 1 })
		if three.Replicas != 3 || i < 0 {
			continue
		}
		for _, name := range slices.Sorted(maps.Keys(three.Phases)) {
			t.add(name, three, "CPU time of 3 replicas / that of 1", ratio(three.Phases[name].CPU, all[i].Phases[name].CPU), 1.5)
		}
		return
	}
	t.skip("three replicas", "-results, and runs with -replicas 1 and 3")
}
