package agent

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// failureThreshold is the number of consecutive failed probes that make a healthy
	// placement unhealthy. A single lost response is not an outage.
	failureThreshold = 3
	// minMissInterval is the least time between two failed probes that both count toward
	// failureThreshold. Without it, extra probes that the control plane requests would make a
	// placement unhealthy sooner than scheduled probes can.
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
	// Serving means that the placement is not Healthy because of a workload or a disk, but passes its
	// checks and has caught up.
	Serving bool
	// Instance identifies the current run of the placement's services and containers, and
	// changes when one restarts. It is empty if unknown.
	Instance string
	// NoAnswer is set if the health check or the caught_up check failed only because no answer
	// came, which also happens to a healthy placement on a busy node.
	NoAnswer bool
}

// Passes reports whether no check of the placement has failed.
func (p Probe) Passes() bool { return p.Healthy || p.Serving }

// A Target is what the agent probes for one placement. Port is 0 if the placement has no
// health check.
type Target struct {
	resource.Check
	Running []resource.Ref // services and containers that must be running
	Disks   []resource.Ref // disks that must be writable
	Clock   bool           // the node's clock must be synchronized
	// Command is the module's health command, or nil. Environment holds the command's variables.
	Command, Environment []string
}

// A service or container is in a crash loop if it was restarted CrashLoopRestarts times, and
// its present run is younger than CrashLoopUptime.
const (
	CrashLoopRestarts = 3
	CrashLoopUptime   = 30 * time.Second
)

// A RunState is the observed state of a workload or a disk.
type RunState struct {
	Problem  string // why the workload is not running, or the disk is not writable; empty if it is
	Instance string // changes with every start; empty if unknown
	Restarts int    // how often systemd or the container runtime has restarted it by itself
	// Unknown means that the state could not be read. Problem then holds the error.
	Unknown bool
	// Finished means that it is a oneshot service that has ended. That is no problem, but it has no process.
	Finished bool
	// Changing means that it is starting or stopping, or waits for an automatic restart. Exited marks the last.
	Changing, Exited bool
	// Migrating means that it is a guest that has left for another node, or has yet to arrive.
	Migrating bool
}

// Judge returns the target's probe result. checkResults is the result of the target's health check, if
// it has one, and the map has the states of the node's workloads and disks. The target is healthy only if all
// its workloads run, its disks are writable and its check passes. If only the check passes, the target is still
// serving, as long as one of its workloads may have given the answer.
func (t Target) Judge(checkResults Probe, states map[resource.Ref]RunState) Probe {
	var stopped, unknown, readOnly string // the first problem of each sort
	var instances []string
	hasProcess := false
	for _, ref := range t.Running {
		s := states[ref]
		isRunning := s.Problem == "" && !s.Finished
		hasProcess = hasProcess || isRunning || s.Unknown
		instances = append(instances, s.Instance)
		if s.Unknown {
			unknown = cmp.Or(unknown, s.Problem)
		} else {
			stopped = cmp.Or(stopped, s.Problem)
		}
	}
	for _, ref := range t.Disks {
		readOnly = cmp.Or(readOnly, states[ref].Problem)
	}
	fault := cmp.Or(stopped, readOnly)
	problem := cmp.Or(fault, unknown)
	mayAnswer := hasProcess || stopped == ""

	p := checkResults
	if t.Port == 0 {
		p = Probe{Healthy: true, CaughtUp: true}
	}
	switch {
	case problem == "":
	case !p.Healthy:
		p.Reason += "; " + problem
		p.NoAnswer = p.NoAnswer && fault == ""
	case t.Port != 0 && !mayAnswer:
		p = Probe{Reason: fmt.Sprintf("%s, and another process answers on port %d", stopped, t.Port)}
	default:
		hasCheck := t.Port != 0 || t.Command != nil // JudgeCommand adds the command's result
		p = Probe{Reason: problem, Serving: hasCheck && mayAnswer && p.CaughtUp, NoAnswer: fault == ""}
	}
	p.Reason = fmt.Sprintf("%.200s", p.Reason) // the control plane rejects long texts
	if !slices.Contains(instances, "") {
		p.Instance = strings.Join(instances, " ")
	}
	return p
}

// JudgeClock returns the probe result p, or an unhealthy result if the target needs a synchronized
// clock and the node's clock is not synchronized.
func (t Target) JudgeClock(p Probe, synchronized bool) Probe {
	if t.Clock && p.Passes() && !synchronized {
		return Probe{Reason: "the clock is not synchronized; check that the node can reach its time servers", Instance: p.Instance}
	}
	return p
}

// probeTargets returns one target for each placement with a health check, a workload or commands,
// and one for the workloads that are declared directly on the node, not by a module.
func probeTargets(d *resource.Declaration) (all []Target) {
	for _, c := range d.Checks {
		all = append(all, Target{Check: c})
	}
	keptRunning := map[resource.Ref]bool{}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.KeepsRunning() {
			keptRunning[r.Ref()] = true
		}
	}
	findOrAdd := func(id string) *Target {
		i := slices.IndexFunc(all, func(t Target) bool { return t.ID == id })
		if i < 0 {
			i = len(all)
			all = append(all, Target{Check: resource.Check{ID: id}})
		}
		return &all[i]
	}
	for _, w := range d.Workloads {
		findOrAdd(w.ID).Running = slices.DeleteFunc(slices.Clone(w.Resources), func(ref resource.Ref) bool { return !keptRunning[ref] })
	}
	if own := ownWorkloads(d); len(own) > 0 {
		t := findOrAdd(resource.OwnPart)
		t.Running = append(t.Running, own...)
	}
	for _, id := range d.ClockChecks {
		findOrAdd(id).Clock = true
	}
	for _, c := range d.Commands {
		t := findOrAdd(c.ID)
		t.Command, t.Environment = c.Health, c.Env()
	}
	parts, graph := d.Split(), resource.NewGraph(d)
	for i := range d.Resources {
		disk := &d.Resources[i]
		if disk.Disk == nil || disk.Absent {
			continue
		}
		usesDisk := func(r *resource.Resource) bool {
			return r.Ref() == disk.Ref() || slices.Contains(graph.Disks(r.Ref()), disk.Ref())
		}
		for k := range all {
			if parts[all[k].ID].Has(usesDisk) {
				all[k].Disks = append(all[k].Disks, disk.Ref())
			}
		}
	}
	return all
}

// ownWorkloads returns the services and containers that must keep running and are declared directly on
// the node, not by a module. It leaves out any that d.Workloads already lists.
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
	// probeSoon means that an apply has changed something since the last probes.
	probeSoon bool
}

// A verdict is the health of one placement, as concluded from its probes so far.
type verdict struct {
	Probe
	// generation is the generation of the declaration under which the verdict was reached. It is 0
	// while the verdict is stale, which means that a later apply has changed the placement.
	generation int64
	since      time.Time     // start of the period in which the verdict has held without interruption
	misses     int           // consecutive probes that disagree with the verdict
	missedAt   time.Time     // when misses last increased
	ranCommand bool          // the latest probe included the module's health command
	commandDue time.Duration // time since boot at which the health command is next due
	failing    bool          // the latest probe was worse than the verdict
}

// Applied records that declaration d was applied with the result r. If a placement's definition has
// changed or the apply may have restarted it, its recorded health is marked stale, because the processes
// that were probed may no longer run. The recorded health of all other placements stays valid.
func (t *HealthTracker) Applied(d *resource.Declaration, r resource.Report, now Moment) {
	touched := map[resource.Ref]bool{}
	for _, l := range r.Lines {
		if l.Outcome == resource.OutcomeChanged || l.Outcome == resource.OutcomeFailed {
			touched[l.Ref] = true
		}
	}
	t.probeSoon = t.probeSoon || d.Generation != t.generation || len(touched) > 0
	t.checks = probeTargets(d)
	t.generation, t.appliedAt = d.Generation, now.Up

	parts := d.Split()
	verdicts := map[string]*verdict{}
	revisions := map[string]string{}
	for _, c := range t.checks {
		// A check whose ID names no placement was declared directly on the node, so it depends on the
		// other resources that were declared there.
		part := cmp.Or(parts[c.ID], parts[resource.OwnPart])
		revisions[c.ID] = revisionOf(c, part, d.Values)
		if v := t.verdicts[c.ID]; v != nil {
			if revisions[c.ID] != t.revisions[c.ID] || part.Has(func(r *resource.Resource) bool { return touched[r.Ref()] }) {
				v.generation = 0 // stale
			}
			verdicts[c.ID] = v
		}
	}
	t.verdicts, t.revisions = verdicts, revisions
}

// revisionOf returns a string that changes whenever a placement is started anew, or its resources or
// checks change. A health verdict is valid for only one such revision.
func revisionOf(c Target, part *resource.Contents, values map[string]string) string {
	return fmt.Sprintf("%d %s %v %v %t %q", part.Since, part.Digest(values), c.Check, c.Running, c.Clock, c.Command)
}

// Checks returns what to probe for the declaration applied last.
func (t *HealthTracker) Checks() []Target { return t.checks }

// DueChecks returns the targets for a scheduled round of probes. Rounds are frequent while any
// placement is starting, and health commands can be costly. A placement that is known to be healthy
// therefore has its health command left out until about probeInterval after the command last ran.
func (t *HealthTracker) DueChecks(now Moment) []Target {
	all := slices.Clone(t.checks)
	for i, c := range all {
		if v := t.verdicts[c.ID]; v.isSettled() && !v.failing && now.Up < v.commandDue {
			all[i].Command = nil
		} else if v != nil {
			// Use 80% of the interval, so that the command is due in the next regular round. With jitter,
			// that round can come after only 90% of the interval.
			v.commandDue = now.Up + probeInterval*8/10
		}
	}
	return all
}

// isSettled reports whether v, which may be nil, is a current verdict of healthy and caught up.
func (v *verdict) isSettled() bool {
	if v == nil || v.isStale() {
		return false
	}
	return v.Healthy && v.CaughtUp
}

// looksHealthy reports whether no placement that keeps the given workload running is known to be unhealthy.
func (t *HealthTracker) looksHealthy(workload resource.Ref) bool {
	return !slices.ContainsFunc(t.checks, func(c Target) bool {
		v := t.verdicts[c.ID]
		return v != nil && !v.Healthy && slices.Contains(c.Running, workload)
	})
}

// isStale reports whether an apply has changed the placement since the verdict was reached.
func (v *verdict) isStale() bool { return v.generation == 0 }

// NextProbe returns the delay before the next probes, spread by jitter in [0, 1).
// ok is false if there is nothing to probe.
func (t *HealthTracker) NextProbe(now Moment, jitter float64) (delay time.Duration, ok bool) {
	if len(t.checks) == 0 {
		return 0, false
	}
	interval := probeInterval
	// Use the short interval after an apply that changed something. Each apply restarts the wait for
	// the next probes, so with the long interval a series of applies could postpone them indefinitely.
	if t.probeSoon {
		interval = startupProbeInterval
	}
	for _, c := range t.checks {
		if !t.verdicts[c.ID].isSettled() && now.Up-t.appliedAt < startupPeriod {
			interval = startupProbeInterval
		}
	}
	return withJitter(interval, jitter), true
}

// Record stores one probe result per target, in the order of Checks, and reports whether any
// placement's health changed. An improvement takes effect at once, and so does a placement's first
// answer after an apply has changed it. Any other change takes failureThreshold consecutive probes.
func (t *HealthTracker) Record(results []Probe, now time.Time) (changed bool) {
	t.probeSoon = false
	for i, c := range t.checks[:min(len(t.checks), len(results))] {
		p, v := results[i], t.verdicts[c.ID]
		if v == nil {
			v = &verdict{Probe: p, since: now}
			t.verdicts[c.ID] = v
		}
		v.countMiss(p, now)
		if v.awaitsAnswer(p) {
			continue
		}
		changed = v.record(p, now) || changed
		v.generation = cmp.Or(v.generation, t.generation) // a stale verdict becomes current again
		v.ranCommand = c.Command != nil
	}
	return changed
}

// countMiss updates the number of consecutive probes that disagree with the verdict, given the latest
// probe p. Probes that follow each other within minMissInterval count once.
func (v *verdict) countMiss(p Probe, now time.Time) {
	p.Instance = v.Instance // a restart alone is no disagreement
	if v.Probe == p {
		v.misses = 0
	} else if v.misses == 0 || now.Sub(v.missedAt).Abs() >= minMissInterval {
		v.misses++
		v.missedAt = now
	}
}

// awaitsAnswer reports whether to disregard the probe p, because it got no answer from a placement that
// was healthy until an apply changed it. Normally the first probe after such an apply decides the
// placement's health. But an apply also keeps the node busy, so the placement gets failureThreshold
// chances to answer before it counts as unhealthy.
func (v *verdict) awaitsAnswer(p Probe) bool {
	hasChancesLeft := v.misses > 0 && v.misses < failureThreshold
	wasHealthyBeforeApply := v.isStale() && v.Passes()
	return wasHealthyBeforeApply && p.NoAnswer && hasChancesLeft
}

// record updates the verdict with the probe p, which countMiss has already counted, and reports
// whether the control plane must be told. v.since starts over after every restart or failed probe,
// even if the interruption was too short to change the verdict.
func (v *verdict) record(p Probe, now time.Time) (changed bool) {
	restarted := v.Instance != "" && p.Instance != "" && v.Instance != p.Instance
	p.Instance = cmp.Or(p.Instance, v.Instance)
	v.Instance = p.Instance
	wasStale, wasFailing := v.isStale(), v.failing

	hasCaughtUp := p.CaughtUp && !v.CaughtUp
	servesAgain := p.Serving && !v.Passes()
	isHealthier := p.Healthy && (!v.Healthy || hasCaughtUp)
	improved := servesAgain || isHealthier
	isConclusive := wasStale || improved || v.misses == failureThreshold
	if v.misses > 0 && isConclusive {
		v.Probe = p
		v.since = now
		v.misses = 0
		changed = true
	}

	losesHealth := v.Healthy && !p.Healthy
	fallsBehind := v.CaughtUp && !p.CaughtUp
	stopsServing := v.Serving && !p.Passes()
	// On a busy node, systemd may not answer in time. That is no interruption while the checks pass.
	lacksOnlyState := p.Serving && p.NoAnswer
	isWorse := losesHealth || fallsBehind || stopsServing
	v.failing = isWorse && !lacksOnlyState
	recovered := wasFailing && !v.failing
	if v.Healthy && (restarted || recovered) {
		v.since = now
		changed = true
	}
	return changed || wasStale || v.failing != wasFailing
}

// Health returns the health of each placement, sorted by placement. complete is false
// until every placement has been probed; an incomplete list must not be reported,
// because a missing placement would be taken for unhealthy.
func (t *HealthTracker) Health() (all []api.PlacementHealth, complete bool) {
	all = make([]api.PlacementHealth, 0, len(t.verdicts))
	for id, v := range t.verdicts {
		all = append(all, api.PlacementHealth{
			ID:         id,
			Generation: v.generation,
			Healthy:    v.Healthy,
			CaughtUp:   v.CaughtUp,
			Reason:     v.Reason,
			Since:      v.since.UTC(),
			Failing:    v.failing,
			Serving:    v.Serving,
			RanCommand: v.ranCommand,
		})
	}
	slices.SortFunc(all, func(x, y api.PlacementHealth) int { return strings.Compare(x.ID, y.ID) })
	return all, len(all) == len(t.checks)
}
