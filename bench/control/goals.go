//go:build linux

package main

import (
	"cmp"
	"math"
	"slices"
	"time"

	"muster.internal/bench/measure"
)

// phasesWithWork lists the phases in which every node, or every replica of the service, has something to
// do. In the others, the replicas' fixed cost of running their background tasks dominates.
var phasesWithWork = []string{enrollPhase, connectPhase, deployPhase, rolloutPhase, killPhase, powerPhase}

// ratio returns a/b, or NaN if b is zero, as it is for a phase or a run that is missing.
func ratio[T ~int64](a, b T) float64 {
	if b == 0 {
		return math.NaN()
	}
	return float64(a) / float64(b)
}

// idleCost returns what the fleet costs in the time d while nothing happens.
func (r result) idleCost(d time.Duration) cost {
	idle := r.Phases[idlePhase]
	if idle.Time == 0 {
		return cost{}
	}
	scale := func(cpu time.Duration) time.Duration { return time.Duration(float64(cpu) * ratio(d, idle.Time)) }
	return cost{Time: d, CPU: scale(idle.CPU), PostgresCPU: scale(idle.PostgresCPU), PeakMemory: idle.PeakMemory}
}

// findRun returns the last run with the given setup, or a result without phases.
func findRun(all []result, hosts, replicas int) result {
	for _, r := range slices.Backward(all) {
		if r.Hosts == hosts && r.Replicas == replicas {
			return r
		}
	}
	return result{}
}

// onSQLite returns the smallest and the largest run on SQLite among results that are sorted as by addResult.
func onSQLite(all []result) (small, large result) {
	sqlite := slices.DeleteFunc(slices.Clone(all), func(r result) bool { return r.Replicas > 0 })
	if len(sqlite) == 0 {
		return result{}, result{}
	}
	return sqlite[0], sqlite[len(sqlite)-1]
}

// goalsOf returns the goals for the results, which are sorted as by addResult. The goals are meant for runs
// with 1,000 and 10,000 nodes on SQLite, and with 5,000 on PostgreSQL. Whatever their sizes, the smallest and
// the largest runs are used in place of those. baseline holds the runs of an earlier commit.
func goalsOf(all, baseline []result) (goals measure.Goals) {
	if small, large := onSQLite(all); small.Hosts > 0 {
		addSmallChanges(&goals, small, large)
		addWholeFleet(&goals, large)
	}
	addReplicas(&goals, all)
	for _, r := range all {
		if r.Replicas == 0 && len(baseline) > 0 {
			addComparison(&goals, r, findRun(baseline, r.Hosts, 0))
		}
	}
	return goals
}

// addComparison adds the goals that a run costs at most a fifth more than the same run of the baseline.
func addComparison(goals *measure.Goals, is, was result) {
	const limit = 1.2
	hosts := formatCount(is.Hosts)
	worst, phase := worstRatio(is, was)
	goals.Add(worst, limit, "%s nodes: CPU / baseline's, in the worst phase with work (%s)", hosts, phase)
	goals.Add(ratio(is.idleCost(time.Minute).CPU, was.idleCost(time.Minute).CPU), limit, "The same: idle CPU / baseline's")
	goals.Add(ratio(is.peakMemory(), was.peakMemory()), limit, "The same: peak memory / baseline's")
	rollout, oldRollout := is.Phases[rolloutPhase], was.Phases[rolloutPhase]
	goals.Add(ratio(rollout.Time, oldRollout.Time), limit, "The same: duration of the rollout / baseline's")
	goals.Add(ratio(rollout.MeanBytes, oldRollout.MeanBytes), limit, "The same: bytes per node in the rollout / baseline's")
}

// worstRatio returns the highest ratio of a's CPU time to b's among the phases with work, and that phase. The
// ratio is NaN if b has none of them.
func worstRatio(a, b result) (worst float64, phase string) {
	worst = math.NaN()
	for _, name := range phasesWithWork {
		r := ratio(a.Phases[name].CPU, b.Phases[name].CPU)
		if cmp.Less(worst, r) { // cmp.Less sorts NaN before every number
			worst, phase = r, name
		}
	}
	return worst, phase
}

// peakMemory returns the most bytes that the control plane has used in any phase.
func (r result) peakMemory() (peak int64) {
	for _, c := range r.Phases {
		peak = max(peak, c.PeakMemory)
	}
	return peak
}

// addSmallChanges adds the goals for the two phases in which only one node or placement changes.
func addSmallChanges(goals *measure.Goals, small, large result) {
	fail, join := small.Phases[failPhase], small.Phases[joinPhase]
	goals.Add(float64(fail.Declarations+join.Declarations), 0,
		"A replica fails or a node joins, among %s: declarations to others", formatCount(small.Hosts))
	goals.Add(float64(fail.Applies+join.Applies), 0, "The same: applies on others")
	goals.Add(float64(max(fail.MostBytes, join.MostBytes))/1e3, 2, "The same: most kB to another node")
	if small.Hosts < large.Hosts {
		more := max(large.Phases[failPhase].AuditEntries-fail.AuditEntries, large.Phases[joinPhase].AuditEntries-join.AuditEntries)
		goals.Add(float64(more), 0, "The same: additional audit entries among %s", formatCount(large.Hosts))
	}
	// The difference can be negative, because the idle cost varies.
	beyondIdle := func(c cost) float64 { return ratio(c.CPU-large.idleCost(c.Time).CPU, large.Floors.Answer) }
	const figure = "among %s: CPU beyond idle, in answer floors"
	goals.Add(beyondIdle(large.Phases[failPhase]), 3, "A replica fails "+figure, formatCount(large.Hosts))
	goals.Add(beyondIdle(large.Phases[joinPhase]), 3, "A node joins "+figure, formatCount(large.Hosts))
}

// addWholeFleet adds the goals for the restarts and the peak memory.
func addWholeFleet(goals *measure.Goals, r result) {
	hosts := formatCount(r.Hosts)
	goals.Add(r.Phases[killPhase].Requests, 1, "The control plane restarts under %s: requests per node", hosts)
	goals.Add(r.Phases[powerPhase].Requests, 1, "%s return after a power loss: requests per node", hosts)
	goals.Add(ratio(r.Phases[powerPhase].CPU, r.Floors.TLS), 2.5, "The same: CPU, in TLS floors")
	goals.Add(ratio(r.peakMemory(), r.Floors.PeakMemory), 3, "Peak memory with %s, in TLS floors", hosts)
}

// addReplicas compares a run with three replicas to a run with one replica and as many hosts, in the worst
// of the phases with work. It uses the largest fleet for which both runs exist.
func addReplicas(goals *measure.Goals, all []result) {
	const limit = 1.5
	for _, three := range slices.Backward(all) {
		one := findRun(all, three.Hosts, 1)
		if three.Replicas != 3 || one.Hosts == 0 {
			continue
		}
		worst, worstPhase := worstRatio(three, one)
		goals.Add(worst, limit, "Three replicas, %s nodes: CPU / one's, in the worst phase with work (%s)",
			formatCount(three.Hosts), worstPhase)
		return
	}
	goals.Add(math.NaN(), limit, "Three replicas: CPU / one's")
}
