package agent

import (
	"sort"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// failureThreshold is the number of consecutive failed probes that make a healthy
	// placement unhealthy. A single lost response is not an outage.
	failureThreshold = 3
	probeInterval    = 10 * time.Second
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
}

// A HealthTracker turns probe results into a health verdict for each placement (module
// instance) on this node. The zero value tracks nothing.
type HealthTracker struct {
	checks     []resource.Check
	generation int64         // generation of the declaration applied last
	appliedAt  time.Duration // time since boot
	verdicts   map[string]*verdict
}

type verdict struct {
	Probe
	generation int64 // declaration generation in effect at the probe; 0 if a later apply made the result stale
	since      time.Time
	misses     int // consecutive probes that disagree with the current health verdict
}

// Applied records that declaration d was applied with the result r. A new generation,
// or an apply that may have restarted something, makes every health verdict stale,
// because the probed processes may no longer run.
func (t *HealthTracker) Applied(d *resource.Declaration, r resource.Report, now Moment) {
	outcomes := r.CountOutcomes()
	outdated := d.Generation != t.generation || outcomes[resource.OutcomeChanged]+outcomes[resource.OutcomeFailed] > 0
	t.checks, t.generation, t.appliedAt = d.Checks, d.Generation, now.Up
	kept := map[string]*verdict{}
	for _, c := range d.Checks {
		if v := t.verdicts[c.ID]; v != nil {
			if outdated {
				v.generation = 0
			}
			kept[c.ID] = v
		}
	}
	t.verdicts = kept
}

// Checks returns the health checks of the declaration applied last.
func (t *HealthTracker) Checks() []resource.Check { return t.checks }

// NextProbe returns the delay before the next probes, spread by jitter in [0, 1).
// ok is false if there is nothing to probe.
func (t *HealthTracker) NextProbe(now Moment, jitter float64) (delay time.Duration, ok bool) {
	if len(t.checks) == 0 {
		return 0, false
	}
	interval := probeInterval
	for _, c := range t.checks {
		v := t.verdicts[c.ID]
		if (v == nil || v.generation == 0 || !v.Healthy || !v.CaughtUp) && now.Up-t.appliedAt < startupPeriod {
			interval = startupProbeInterval
		}
	}
	return interval - interval/10 + time.Duration(jitter*float64(interval/5)), true
}

// Record stores one probe result per health check, in the order of Checks, and reports
// whether any placement's health changed. An improvement takes effect at once, and so
// does the first result after an apply made the previous one stale.
func (t *HealthTracker) Record(results []Probe, now time.Time) (changed bool) {
	for i, c := range t.checks[:min(len(t.checks), len(results))] {
		p, v := results[i], t.verdicts[c.ID]
		if v == nil {
			v = &verdict{Probe: p, since: now}
			t.verdicts[c.ID] = v
		}
		outdated := v.generation == 0
		improved := p.Healthy && (!v.Healthy || p.CaughtUp && !v.CaughtUp)
		switch {
		case v.Probe == p:
			v.misses = 0
		case outdated || improved || v.misses+1 == failureThreshold:
			v.Probe, v.since, v.misses, changed = p, now, 0, true
		default:
			v.misses++
		}
		v.generation, changed = t.generation, changed || outdated
	}
	return changed
}

// Health returns the health of each placement, sorted by placement. complete is false
// until every placement has been probed; an incomplete list must not be reported,
// because a missing placement would be taken for unhealthy.
func (t *HealthTracker) Health() (all []api.PlacementHealth, complete bool) {
	all = make([]api.PlacementHealth, 0, len(t.verdicts))
	for id, v := range t.verdicts {
		all = append(all, api.PlacementHealth{ID: id, Generation: v.generation, Healthy: v.Healthy, CaughtUp: v.CaughtUp, Reason: v.Reason, Since: v.since.UTC()})
	}
	sort.Slice(all, func(i, k int) bool { return all[i].ID < all[k].ID })
	return all, len(all) == len(t.checks)
}
