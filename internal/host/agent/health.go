package agent

import (
	"sort"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// failureThreshold is how often in a row a placement that was up must be found
	// otherwise before it is said: one lost answer is no outage.
	failureThreshold = 3
	probeInterval    = 10 * time.Second
	// startupProbeInterval is how often it is looked after an apply, for checkEager, while
	// something is not up yet: it is probably starting.
	startupProbeInterval = time.Second
	startupPeriod        = 30 * time.Second
)

// A Probe is what one look at a placement found.
type Probe struct {
	Healthy  bool
	CaughtUp bool
	Reason   string // why it is not
}

// A HealthTracker judges what is found of the placements that a host checks. The zero
// one has checked nothing.
type HealthTracker struct {
	checks    []resource.Check
	appliedAt time.Duration // by the time since the kernel began
	verdicts  map[string]*verdict
}

type verdict struct {
	Probe
	since  time.Time
	misses int // in a row, that found it otherwise
}

// Applied tells the watch that a declaration with these checks was applied.
func (w *HealthTracker) Applied(checks []resource.Check, now Moment) {
	w.checks, w.appliedAt = checks, now.Up
	is := map[string]*verdict{}
	for _, c := range checks {
		if o := w.verdicts[c.ID]; o != nil {
			is[c.ID] = o
		}
	}
	w.verdicts = is
}

// Checks are what is to be looked at.
func (w *HealthTracker) Checks() []resource.Check { return w.checks }

// NextProbe is when to look again, with a dice in [0, 1); ok: there is anything to
// look at.
func (w *HealthTracker) NextProbe(now Moment, dice float64) (after time.Duration, ok bool) {
	if len(w.checks) == 0 {
		return 0, false
	}
	every := probeInterval
	for _, c := range w.checks {
		if o := w.verdicts[c.ID]; (o == nil || !o.Healthy || !o.CaughtUp) && now.Up-w.appliedAt < startupPeriod {
			every = startupProbeInterval
		}
	}
	return every - every/10 + time.Duration(dice*float64(every/5)), true
}

// Record takes in what was found of each check, and tells whether anything is to be
// said. Good news is believed at once, and so is the first of all.
func (w *HealthTracker) Record(found []Probe, now time.Time) (news bool) {
	for i, c := range w.checks[:min(len(w.checks), len(found))] {
		p, o := found[i], w.verdicts[c.ID]
		switch better := o != nil && (p.Healthy && !o.Healthy || p.Healthy && p.CaughtUp && !o.CaughtUp); {
		case o == nil:
			w.verdicts[c.ID], news = &verdict{Probe: p, since: now}, true
		case o.Probe == p:
			o.misses = 0
		case better || o.misses+1 == failureThreshold:
			o.Probe, o.since, o.misses, news = p, now, 0, true
		default:
			o.misses++
		}
	}
	return news
}

// Health is what there is to say, by placement; ok: each was looked at. What was
// not must not be taken for down.
func (w *HealthTracker) Health() (said []api.PlacementHealth, ok bool) {
	all := make([]api.PlacementHealth, 0, len(w.verdicts))
	for id, o := range w.verdicts {
		all = append(all, api.PlacementHealth{ID: id, Healthy: o.Healthy, CaughtUp: o.CaughtUp, Reason: o.Reason, Since: o.since.UTC()})
	}
	sort.Slice(all, func(i, k int) bool { return all[i].ID < all[k].ID })
	return all, len(all) == len(w.checks)
}
