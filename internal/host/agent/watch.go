package agent

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
)

// This file decides when the monitor requests an apply. The rule is that a reading differs from what
// the last apply left behind. What a new declaration could not start is retried by node.scheduleRetry instead.

const (
	// firstRepairDelay is the least time between two applies for the same workload. It doubles with each
	// request, and starts over once the workload has been right for CrashLoopUptime.
	firstRepairDelay = 2 * time.Second
	// settleTime is how long a workload may be starting, stopping or unreadable before an apply is requested.
	// Within it, systemd or the container runtime restarts a workload by itself. Together with probeInterval
	// it stays below the 30 seconds within which a killed service must be back.
	settleTime = 15 * time.Second
)

// Facts holds what the monitor reads about the machine apart from its workloads.
type Facts struct {
	Disks   string // changes when a declared disk comes or goes, is mounted or unmounted, or gets its key
	Address string // the node's address, or "" while it has none
	Updated bool   // another version of the agent has been installed
}

// A Death is the latest time that a workload stopped although the agent had left it running.
type Death struct {
	At     time.Duration // time since boot at which it was noticed
	Reason string
}

// A condition is a RunState, reduced to what decides whether it differs from another.
type condition int

const (
	notRead condition = iota
	isUp
	isDown
	isChanging
	isUnreadable
)

func (s RunState) condition() condition {
	switch {
	case s.Unknown:
		return isUnreadable
	case s.Changing:
		return isChanging
	case s.Problem != "":
		return isDown
	}
	return isUp
}

// A pace spaces out the applies that are requested for one cause.
type pace struct {
	delay      time.Duration
	notBefore  time.Duration // time since boot
	differedAt time.Duration // time since boot of the latest reading that differed
}

// request notes a reading that differs, and reports whether it may request an apply now.
func (p *pace) request(now time.Duration) bool {
	p.differedAt = now
	if now < p.notBefore {
		return false
	}
	p.delay = backoff.Next(p.delay, firstRepairDelay, reconcileInterval)
	p.notBefore = now + p.delay
	return true
}

// relax notes a reading that does not differ.
func (p *pace) relax(now time.Duration) {
	if now-p.differedAt >= CrashLoopUptime {
		*p = pace{}
	}
}

// A subject is a workload or a disk that the monitor reads. Its times are times since boot.
type subject struct {
	pace
	// expected is the condition in which the last apply left the subject. If the apply did not establish
	// that, it is notRead until the next reading supplies it.
	expected   condition
	isDeclared bool          // expected is also what the declaration asks for
	isHeld     bool          // the apply has not finished with it
	hadCrashed bool          // the last apply reported a crash, or could not repair one
	trialEnd   time.Duration // when the confirm period of the subject's part ends

	last      condition
	instance  string
	since     time.Duration // when last or instance changed
	rechecked bool          // an apply was requested to clear the report of a crash, during this run
	restarts  int           // RunState.Restarts at the last reading, or -1 if an apply may have reset that
	crashes   int           // automatic restarts since the last apply
}

// A Watcher compares the monitor's readings with the result of the last apply, and says when another
// apply is needed. The zero value watches nothing.
type Watcher struct {
	subjects   map[resource.Ref]*subject
	deaths     map[resource.Ref]Death
	generation int64
	isActive   bool // an apply has ended, and no other is running
	facts      Facts
	factsPace  pace
	dueAt      time.Duration // time since boot at which a reading is needed, or 0
}

// Suspend makes the watcher ignore readings until the next call of Applied, because an apply stops
// and starts workloads on purpose.
func (w *Watcher) Suspend() { w.isActive = false }

// Applied records that declaration d was applied with the result r, and left the machine with these facts.
func (w *Watcher) Applied(d *resource.Declaration, r resource.Report, facts Facts, now Moment) {
	lines := linesByRef(r)
	subjects := map[resource.Ref]*subject{}
	if w.deaths == nil {
		w.deaths = map[resource.Ref]Death{}
	}
	for i := range d.Resources {
		declared := &d.Resources[i]
		if !isWatched(declared) || r.Trigger == TriggerCutOff {
			continue
		}
		ref := declared.Ref()
		s := cmp.Or(w.subjects[ref], &subject{restarts: -1})
		if d.Generation != w.generation {
			s.pace, s.isDeclared = pace{}, false // the new declaration may have removed the cause
		}
		s.expect(declared, lines[ref])
		wasSeenDead := s.last == isDown || s.last == isChanging
		if s.hadCrashed && !wasSeenDead {
			w.deaths[ref] = Death{At: now.Up, Reason: lines[ref].Reason}
		}
		subjects[ref] = s
	}
	maps.DeleteFunc(w.deaths, func(ref resource.Ref, _ Death) bool { return subjects[ref] == nil })

	isFirst := w.subjects == nil // the agent may have been restarted during a confirm period
	for _, part := range d.Split() {
		wasChanged := part.Has(func(r *resource.Resource) bool { return lines[r.Ref()].Outcome == resource.OutcomeChanged })
		if !wasChanged && !isFirst {
			continue
		}
		for _, declared := range part.All {
			if s := subjects[declared.Ref()]; s != nil {
				s.trialEnd = max(s.trialEnd, now.Up+confirmPeriod(part.Part))
			}
		}
	}
	w.subjects, w.generation = subjects, d.Generation
	w.facts, w.isActive, w.dueAt = facts, true, 0
}

func linesByRef(r resource.Report) map[resource.Ref]resource.Line {
	lines := map[resource.Ref]resource.Line{}
	for _, l := range r.Lines {
		lines[l.Ref] = l
	}
	return lines
}

// isWatched reports whether the monitor reads r. Nothing but the agent starts a guest, so a stopped one is left out.
func isWatched(r *resource.Resource) bool {
	isTemplate := r.Service != nil && strings.Contains(r.Service.Name, "@.") // systemd has no state for it
	if r.Absent || isTemplate {
		return false
	}
	if r.VM != nil {
		return r.KeepsRunning()
	}
	return r.IsWorkload() || r.Disk != nil
}

// expect sets the condition that the subject should keep, from its declaration and its line in an apply's report.
func (s *subject) expect(r *resource.Resource, line resource.Line) {
	wasStartedAgain := line.Crashed && line.Action == resource.LineStarted
	// A repair can fail because the workload was killed again while it started, so repairs continue with their backoff.
	triedToStart := r.KeepsRunning() && !line.Crashed && len(line.Differences) > 0
	repairFailed := s.isDeclared && triedToStart && line.Outcome == resource.OutcomeFailed
	s.isDeclared = isAsDeclared(line.Outcome) || wasStartedAgain || repairFailed
	s.isHeld = line.InProgress
	s.hadCrashed, s.crashes = line.Crashed || repairFailed, 0
	if line.Outcome != resource.OutcomeOK {
		s.restarts = -1
	}
	switch {
	case s.isDeclared && (r.KeepsRunning() || r.Disk != nil):
		s.expected = isUp
	case s.isDeclared:
		s.expected = isDown
	case line.Outcome == resource.OutcomeUnknown && r.Container != nil:
		// The runtime may return between the apply and the next reading, which must then count as a difference.
		s.expected = cmp.Or(s.last, isUnreadable)
	default:
		s.expected = notRead
	}
}

// Refs returns the workloads and disks whose states Record needs.
func (w *Watcher) Refs() []resource.Ref { return slices.Sorted(maps.Keys(w.subjects)) }

// Deaths returns the latest death of each declared workload that has died.
func (w *Watcher) Deaths() map[resource.Ref]Death { return maps.Clone(w.deaths) }

// Record compares the states of the workloads and disks in Refs with the last apply, and reports
// whether to request an apply now. If none follows, later readings repeat the request. t has the placements' health.
func (w *Watcher) Record(states map[resource.Ref]RunState, t *HealthTracker, now Moment) (needsApply bool) {
	if !w.isActive {
		return false
	}
	w.dueAt = 0
	for ref, s := range w.subjects {
		state := states[ref]
		if state.Finished || state.Migrating || s.isHeld {
			continue
		}
		cause := s.observe(state, now.Up)
		if s.crashes > 0 && !t.looksHealthy(ref) {
			// The health shows this loop already. It may be a member of a cluster that exits until its peers
			// are up, which has until its rollout's deadline. A reported crash would fail that rollout at once.
			s.crashes = 0
		}
		hasDied := cause != "" && ref.Kind().IsWorkload()
		if hasDied {
			w.deaths[ref] = Death{At: now.Up, Reason: cause}
		}
		// A death in a confirm period needs an apply, which reverts the part, even if the workload runs again.
		// The reading at the end of the period comes a moment late, hence the grace.
		endsTrial := hasDied && now.Up < s.trialEnd+trialGrace
		if w.isApplyDue(s, now.Up) || endsTrial {
			needsApply = true
		}
		w.readAt(s.trialEnd, now.Up)
	}
	return needsApply
}

// observe records a reading. If it is the first to show that the workload has died, observe returns the cause.
func (s *subject) observe(state RunState, now time.Duration) (cause string) {
	current := state.condition()
	isNew := current != s.last || state.Instance != s.instance
	if isNew {
		s.last, s.instance = current, state.Instance
		s.since, s.rechecked = now, false
	}
	if s.expected == notRead {
		s.expected = current
	}
	if state.Unknown {
		return ""
	}
	wasRestarted := s.restarts >= 0 && state.Restarts > s.restarts
	if wasRestarted {
		s.crashes += state.Restarts - s.restarts
	}
	s.restarts = state.Restarts

	switch {
	case !s.isDeclared || s.expected != isUp:
		return ""
	case isNew && (current == isDown || state.Exited):
		return state.Problem
	case wasRestarted:
		return "it exited, and was restarted automatically"
	}
	return ""
}

// differs reports whether the subject's latest reading differs from what the last apply left behind.
func (s *subject) differs() bool {
	switch {
	case s.crashes >= CrashLoopRestarts && !s.hadCrashed:
		return true // it may be running at each reading, but the apply reports the crash loop
	case s.isDeclared && s.expected == isDown:
		return s.last == isUp // a timer's job is starting for as long as it works
	case !s.isDeclared && s.last == isChanging:
		return false
	}
	return s.last != s.expected
}

// isApplyDue reports whether the latest reading of s calls for an apply now. If it calls for one later,
// isApplyDue schedules a reading for then.
func (w *Watcher) isApplyDue(s *subject, now time.Duration) bool {
	if !s.differs() {
		s.relax(now)
		// A reported crash keeps the placement unhealthy until the next apply, which backoff may have put far off.
		hasRecovered := s.hadCrashed && s.last == isUp && now-s.since >= CrashLoopUptime
		if !hasRecovered || s.rechecked {
			return false
		}
		s.rechecked = true
		return true
	}
	maySettle := s.last == isChanging || s.last == isUnreadable
	settledAt := s.since + settleTime
	if maySettle && s.crashes < CrashLoopRestarts && now < settledAt {
		w.readAt(settledAt, now)
		return false
	}
	isDue := s.request(now)
	w.readAt(s.notBefore, now)
	return isDue
}

// RecordFacts compares the facts with those that the last apply left behind, and reports whether to
// request an apply now.
func (w *Watcher) RecordFacts(facts Facts, now Moment) (needsApply bool) {
	if !w.isActive {
		return false
	}
	// Without an address, an apply would write the loopback address into the files that use the node's.
	hasNewAddress := facts.Address != "" && facts.Address != w.facts.Address
	isUpdated := facts.Updated && !w.facts.Updated
	if facts.Disks == w.facts.Disks && !hasNewAddress && !isUpdated {
		w.factsPace.relax(now.Up)
		return false
	}
	needsApply = w.factsPace.request(now.Up)
	w.readAt(w.factsPace.notBefore, now.Up)
	return needsApply
}

// readAt schedules a reading for the given time since boot, unless that has passed.
func (w *Watcher) readAt(at, now time.Duration) {
	if at > now && (w.dueAt == 0 || at < w.dueAt) {
		w.dueAt = at
	}
}

// NextReading returns the delay before the monitor's next round, spread by jitter in [0, 1). It takes
// the health probes of t into account. ok is false if there is nothing to read.
func (w *Watcher) NextReading(t *HealthTracker, now Moment, jitter float64) (delay time.Duration, ok bool) {
	delay, ok = t.NextProbe(now, jitter)
	if !ok {
		delay, ok = withJitter(probeInterval, jitter), len(w.subjects) > 0
	}
	if w.IsWaiting() {
		return min(delay, max(w.dueAt-now.Up, 0)), true
	}
	return delay, ok
}

// IsWaiting reports whether the watcher needs a reading at a certain time, such as the end of a backoff.
func (w *Watcher) IsWaiting() bool { return w.isActive && w.dueAt != 0 }
