//go:build linux

// Plan benchmarks the planner. It places replicas across 50 racks on an empty fleet,
// replans with no change, and replans after one node is expunged. The baseline is a
// bare scan of all nodes for each replica. The benchmark measures the CPU time of the whole
// process, including garbage collection.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"syscall"
	"text/tabwriter"
	"time"

	"muster.internal/api"
	"muster.internal/bench/measure"
	"muster.internal/internal/domain/planner"
)

func main() {
	rounds := flag.Int("rounds", 5, "number of rounds per problem size")
	flag.Parse()
	if err := run(*rounds); err != nil {
		fmt.Fprintln(os.Stderr, "plan:", err)
		os.Exit(1)
	}
}

// A result holds the medians for one problem size.
type result struct {
	nodes, count                int
	first, none, expunged, bare float64 // CPU seconds for the first plan, a replan without changes, a replan after an expunge, and bareScan
	placed                      int     // how many replicas bareScan placed
}

func run(rounds int) error {
	if rounds < 1 {
		return errors.New("-rounds must be at least 1")
	}
	var all []result
	for _, size := range []int{1000, 5000, 10_000, 20_000, 50_000} {
		r, err := measureProblem(size, size, rounds)
		if err != nil {
			return err
		}
		all = append(all, r)
	}
	load, _ := os.ReadFile("/proc/loadavg")
	fmt.Printf("replicas of one module, spread over 50 racks; median CPU time of %d rounds; load at the end %s", rounds, load)
	t := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(t, "nodes\treplicas\tplaced ms\tnothing changed ms\tone node expunged ms\tbare scan ms\t")
	for _, r := range all {
		fmt.Fprintf(t, "%d\t%d\t%.1f\t%.2f\t%.1f\t%.1f\t\n", r.nodes, r.count, r.first*1e3, r.none*1e3, r.expunged*1e3, r.bare*1e3)
	}
	t.Flush()
	return errors.Join(measureDNS(1000, 100), measureDNS(1000, 1000), measureDNS(10_000, 1000), checkGoals(all))
}

// measureProblem measures the planner and the bare scan for the given numbers of nodes and
// replicas. It also checks each plan, and fails if one is wrong.
func measureProblem(nodes, count, rounds int) (result, error) {
	r := result{nodes: nodes, count: count}
	var first, none, expunged, bare []float64
	for range rounds {
		in := newProblem(nodes, count)
		var b, same, without api.Blueprint
		var report api.PlanReport
		first = append(first, measureCPU(func() { b, report = planner.Plan(in) }))
		if got := countPlaced(&b); got != count {
			return r, fmt.Errorf("%d of %d were placed", got, count)
		}
		if again, _ := planner.Plan(in); !sameBlueprint(&b, &again) {
			return r, errors.New("the same input produced different blueprints")
		}

		// Two more plans record that the replicas are healthy. After them, nothing is left to change.
		in = afterApply(in, &b)
		healthy, _ := planner.Plan(in)
		in.Parent, in.ID = &healthy, "verified"
		in.CreatedAt = in.CreatedAt.Add(time.Minute)
		up, _ := planner.Plan(in)
		in.Parent, in.ID = &up, "last"
		none = append(none, measureCPU(func() { same, report = planner.Plan(in) }))
		if report.Blueprint != "" || len(report.Waits) > 0 || same.ID != up.ID {
			return r, fmt.Errorf("replanning unchanged input produced %d changes and %d waits", len(report.Done), len(report.Waits))
		}

		in.Nodes[nodes/2].Policy = api.PolicyExpunged
		expunged = append(expunged, measureCPU(func() { without, _ = planner.Plan(in) }))
		if got := countPlaced(&without); got != count {
			return r, fmt.Errorf("%d of %d are placed without the expunged node", got, count)
		}
		bare = append(bare, measureCPU(func() { r.placed = bareScan(nodes, count) }))
	}
	r.first = measure.Median(first)
	r.none = measure.Median(none)
	r.expunged = measure.Median(expunged)
	r.bare = measure.Median(bare)
	return r, nil
}

// measureCPU returns the CPU seconds per call of the given function. Fast functions are repeated so
// that their share of garbage collection is included. Earlier garbage is collected
// first.
func measureCPU(do func()) float64 {
	runtime.GC()
	before := processCPU()
	for times := 1; ; times++ {
		do()
		if took := processCPU() - before; took > 100*time.Millisecond {
			return took.Seconds() / float64(times)
		}
	}
}

func processCPU() time.Duration {
	var u syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func sameBlueprint(a, b *api.Blueprint) bool {
	x, errX := json.Marshal(a)
	y, errY := json.Marshal(b)
	return errX == nil && errY == nil && bytes.Equal(x, y)
}

func countPlaced(b *api.Blueprint) (n int) {
	for i := range b.Nodes {
		for k := range b.Nodes[i].Placements {
			if b.Nodes[i].Placements[k].Declared() {
				n++
			}
		}
	}
	return n
}
