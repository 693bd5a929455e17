package agent

import (
	"cmp"
	"fmt"
	"slices"
	"sort"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// failureThreshold is the number of consecutive failed probes that make a healthy
	// placement unhealthy. A single lost response is not an outage.
	failureThreshold = 3
	// minMissInterval keeps probes that the control plane requests from reaching
	// failureThreshold sooner than scheduled ones could.
	minMissInterval = time.Second
	probeInterval   = 10 * time.Second
	// For startupPeriod after an apply, placements that are not yet known to be
	// healthy are probed every startupProbeInterval.
	startupProbeInterval = time.Second
	startupPeriod        = 30 * time.Second
)

// A Probe is the result of checking one placement once.
type Probe struct {
	Healthy  bool
	CaughtUp bool
	Reason   string // why the placement is unhealthy or has not caught up with its replicas
	// Instance identifies the current run of the placement's services and containers, and
	// changes when one restarts. It is empty if unknown.
	Instance string
	// NoAnswer is set if the probe or its caught_up check failed only for lack of an answer, as on a busy node.
	NoAnswer bool
}

// A Target is what the agent probes for one placement. Port is 0 if the placement has no
// health check.
type Target struct {
	resource.Check
	Running []resource.Ref // services and containers that must be running
	Clock   bool           // the node's clock must be synchronized
	// Command is the module's health command, or nil, and Environment its variables.
	Command, Environment []string
}

// A service or container is in a crash loop if it was restarted CrashLoopRestarts times, and
// its present run is younger than CrashLoopUptime.
const (
	CrashLoopRestarts = 3
	CrashLoopUptime   = 30 * time.Second
)

// A RunState is the observed state of a service or container.
type RunState struct {
	Problem  string // why it is not running; empty if it is
	Instance string // changes with every start; empty if unknown
	Unknown  bool   // Problem says why the state could not be read
}

// Judge returns the target's probe result, given the state of the node's services and
// containers and the result of the target's health check, if it has one. A check takes
// precedence over that state, and a health command over a state that is unknown.
func (t Target) Judge(checked Probe, states map[resource.Ref]RunState) Probe {
	var stopped, unknown string
	var instances []string
	for _, ref := range t.Running {
		s := states[ref]
		if instances = append(instances, s.Instance); !s.Unknown {
			stopped = cmp.Or(stopped, s.Problem)
		} else if t.Command == nil {
			unknown = cmp.Or(unknown, s.Problem)
		}
	}
	p, problem := checked, cmp.Or(stopped, unknown)
	switch {
	case t.Port == 0:
		p = Probe{Healthy: problem == "", CaughtUp: problem == "", Reason: problem, NoAnswer: stopped == "" && unknown != ""}
	case !p.Healthy && problem != "":
		p.Reason, p.NoAnswer = p.Reason+"; "+problem, p.NoAnswer && stopped == ""
	}
	p.Reason = fmt.Sprintf("%.200s", p.Reason) // the control plane rejects long texts
	if !slices.Contains(instances, "") {
		p.Instance = strings.Join(instances, " ")
	}
	return p
}

// JudgeClock returns the result p of Judge, made unhealthy if the target needs a
// synchronized clock and the node has none.
func (t Target) JudgeClock(p Probe, synchronized bool) Probe {
	if t.Clock && p.Healthy && !synchronized {
		return Probe{Reason: "the clock is not synchronized; check that the node can reach its time servers", Instance: p.Instance}
	}
	return p
}

// probeTargets returns one target for each placement with a health check, a workload or commands,
// and one for the node's own workloads.
func probeTargets(d *resource.Declaration) (all []Target) {
	for _, c := range d.Checks {
		all = append(all, Target{Check: c})
	}
	declared := map[resource.Ref]bool{}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.KeepsRunning() {
			declared[r.Ref()] = true
		}
	}
	target := func(id string) *Target {
		i := slices.IndexFunc(all, func(t Target) bool { return t.ID == id })
		if i < 0 {
			i, all = len(all), append(all, Target{Check: resource.Check{ID: id}})
		}
		return &all[i]
	}
	for _, w := range d.Workloads {
		target(w.ID).Running = slices.DeleteFunc(slices.Clone(w.Resources), func(ref resource.Ref) bool { return !declared[ref] })
	}
	if own := ownWorkloads(d); len(own) > 0 {
		t := target(resource.OwnPart)
		t.Running = append(t.Running, own...)
	}
	for _, id := range d.ClockChecks {
		target(id).Clock = true
	}
	for _, c := range d.Commands {
		t := target(c.ID)
		t.Command, t.Environment = c.Health, c.Env()
	}
	return all
}

// ownWorkloads returns what the node's own declaration keeps running, apart from what d.Workloads lists.
func ownWorkloads(d *resource.Declaration) (all []resource.Ref) {
	if !slices.ContainsFunc(d.Parts, func(p resource.Part) bool { return p.ID == resource.OwnPart }) {
		return nil
	}
	for _, r := range d.Split()[resource.OwnPart].All {
		isListed := slices.ContainsFunc(d.Workloads, func(w resource.Workload) bool { return slices.Contains(w.Resources, r.Ref()) })
		if r.KeepsRunning() && !r.Absent && !isListed {
			all = append(all, r.Ref())
		}
	}
	return all
}

// A HealthTracker turns probe results into a health verdict for each placement (module
// instance) on this node. The zero value tracks nothing.
type HealthTracker struct {
	checks     []Target
	generation int64         // generation of the declaration applied last
	appliedAt  time.Duration // time since boot
	verdicts   map[string]*verdict
	revisions  map[string]string // by placement; see revisionOf
	probeSoon  bool              // an apply has changed something since the last probes
}

type verdict struct {
	Probe
	generation int64 // see api.PlacementHealth.Generation
	since      time.Time
	misses     int       // consecutive probes that disagree with the current health verdict
	missedAt   time.Time // when misses last increased
	ranCommand bool
	commandDue time.Duration // time since boot; see DueChecks
	failing    bool          // the latest probe was worse than the healthy verdict
}

// Applied records that declaration d was applied with the result r. That makes a placement's
// verdict stale if it has another revision or the apply may have restarted it, because the probed
// processes may no longer run. The other placements keep theirs.
func (t *HealthTracker) Applied(d *resource.Declaration, r resource.Report, now Moment) {
	touched := map[resource.Ref]bool{}
	for _, l := range r.Lines {
		if l.Outcome == resource.OutcomeChanged || l.Outcome == resource.OutcomeFailed {
			touched[l.Ref] = true
		}
	}
	t.probeSoon = t.probeSoon || d.Generation != t.generation || len(touched) > 0
	t.checks, t.generation, t.appliedAt = probeTargets(d), d.Generation, now.Up
	parts, kept, revisions := d.Split(), map[string]*verdict{}, map[string]string{}
	for _, c := range t.checks {
		part := cmp.Or(parts[c.ID], parts[resource.OwnPart]) // the node's own checks have IDs that its operator chose
		revisions[c.ID] = revisionOf(c, part, d.Values)
		if v := t.verdicts[c.ID]; v != nil {
			if revisions[c.ID] != t.revisions[c.ID] || part.Has(func(r *resource.Resource) bool { return touched[r.Ref()] }) {
				v.generation = 0
			}
			kept[c.ID] = v
		}
	}
	t.verdicts, t.revisions = kept, revisions
}

// revisionOf identifies what a verdict is about: a placement's latest start, its resources and its checks.
func revisionOf(c Target, part *resource.Contents, values map[string]string) string {
	return fmt.Sprintf("%d %s %v %v %t %q", part.Since, part.Digest(values), c.Check, c.Running, c.Clock, c.Command)
}

// Generation returns the generation of the declaration applied last.
func (t *HealthTracker) Generation() int64 { return t.generation }

// Checks returns what to probe for the declaration applied last.
func (t *HealthTracker) Checks() []Target { return t.checks }

// DueChecks returns Checks for a scheduled probe. While one placement is starting, probes are
// frequent, so it leaves out the others' health commands between their usual turns. Those can be costly.
func (t *HealthTracker) DueChecks(now Moment) []Target {
	all := slices.Clone(t.checks)
	for i, c := range all {
		if v := t.verdicts[c.ID]; v.isSettled() && !v.failing && now.Up < v.commandDue {
			all[i].Command = nil
		} else if v != nil {
			v.commandDue = now.Up + probeInterval*8/10 // before the earliest regular probe
		}
	}
	return all
}

func (v *verdict) isSettled() bool { return v != nil && v.generation != 0 && v.Healthy && v.CaughtUp }

// NextProbe returns the delay before the next probes, spread by jitter in [0, 1).
// ok is false if there is nothing to probe.
func (t *HealthTracker) NextProbe(now Moment, jitter float64) (delay time.Duration, ok bool) {
	if len(t.checks) == 0 {
		return 0, false
	}
	interval := probeInterval
	if t.probeSoon { // or applies in quick succession would put the probes off for ever
		interval = startupProbeInterval
	}
	for _, c := range t.checks {
		if !t.verdicts[c.ID].isSettled() && now.Up-t.appliedAt < startupPeriod {
			interval = startupProbeInterval
		}
	}
	return interval - interval/10 + time.Duration(jitter*float64(interval/5)), true
}

// Record stores one probe result per health check, in the order of Checks, and reports
// whether any placement's health changed. An improvement takes effect at once, and so
// does the first answer after an apply made the previous one stale.
func (t *HealthTracker) Record(results []Probe, now time.Time) (changed bool) {
	t.probeSoon = false
	for i, c := range t.checks[:min(len(t.checks), len(results))] {
		p, v := results[i], t.verdicts[c.ID]
		if v == nil {
			v = &verdict{Probe: p, since: now}
			t.verdicts[c.ID] = v
		}
		if v.countMiss(p, now); v.awaitsAnswer(p) {
			continue
		}
		changed = v.record(p, now) || changed
		v.generation, v.ranCommand = cmp.Or(v.generation, t.generation), c.Command != nil
	}
	return changed
}

// countMiss notes whether p disagrees with the verdict.
func (v *verdict) countMiss(p Probe, now time.Time) {
	if p.Instance = v.Instance; v.Probe == p {
		v.misses = 0
	} else if v.misses == 0 || now.Sub(v.missedAt).Abs() >= minMissInterval {
		v.misses, v.missedAt = v.misses+1, now
	}
}

// awaitsAnswer reports whether a stale verdict stays so after p. The apply that made it stale also
// keeps the node busy, so a healthy placement gets its usual chances to answer.
func (v *verdict) awaitsAnswer(p Probe) bool {
	return v.generation == 0 && v.Healthy && p.NoAnswer && v.misses > 0 && v.misses < failureThreshold
}

// record updates the verdict with a counted probe and reports whether it changed. since
// restarts after every interruption, even one too short to change the verdict.
func (v *verdict) record(p Probe, now time.Time) (changed bool) {
	restarted := v.Instance != "" && p.Instance != "" && v.Instance != p.Instance
	p.Instance = cmp.Or(p.Instance, v.Instance)
	v.Instance = p.Instance
	outdated, wasFailing := v.generation == 0, v.failing
	improved := p.Healthy && (!v.Healthy || p.CaughtUp && !v.CaughtUp)
	if v.misses > 0 && (outdated || improved || v.misses == failureThreshold) {
		v.Probe, v.since, v.misses, changed = p, now, 0, true
	}
	v.failing = v.Healthy && !p.Healthy || v.CaughtUp && !p.CaughtUp
	if v.Healthy && (restarted || wasFailing && !v.failing) {
		v.since, changed = now, true
	}
	return changed || outdated || v.failing != wasFailing
}

// Health returns the health of each placement, sorted by placement. complete is false
// until every placement has been probed; an incomplete list must not be reported,
// because a missing placement would be taken for unhealthy.
func (t *HealthTracker) Health() (all []api.PlacementHealth, complete bool) {
	all = make([]api.PlacementHealth, 0, len(t.verdicts))
	for id, v := range t.verdicts {
		all = append(all, api.PlacementHealth{ID: id, Generation: v.generation, Healthy: v.Healthy, CaughtUp: v.CaughtUp, Reason: v.Reason, Since: v.since.UTC(), Failing: v.failing, RanCommand: v.ranCommand})
	}
	sort.Slice(all, func(i, k int) bool { return all[i].ID < all[k].ID })
	return all, len(all) == len(t.checks)
}
