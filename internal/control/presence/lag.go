package presence

import (
	"slices"
	"sync"
	"time"

	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/domain/lag"
)

const (
	// FlushInterval is how often last-seen times and agents' connection states are saved.
	FlushInterval = 5 * time.Second
	// maxFlushGap is the time between two successful flushes that counts as a stall of this replica or
	// its database. It must not exceed BrokenLinkGrace, or a node would count as disconnected before
	// the stall is noticed.
	maxFlushGap = 3 * FlushInterval
	// MinDelay is the shortest delay that counts as being behind. It applies to agents' wait in the
	// queue and to the duration of a planning pass.
	MinDelay = ratelimit.HandshakeQueueTimeout
)

// A Lag records the periods in which this replica or another replica was behind, that is, overloaded
// or stalled. Nodes' deadlines are postponed for those periods. Callers should record nothing with a
// simulated clock, whose jumps would look like stalls.
type Lag struct {
	mu        sync.Mutex
	own       lag.Periods // when this replica was behind
	all       lag.Periods // when any replica was behind
	reported  lag.Periods // what the other replicas currently report
	lastFlush time.Time   // zero before the first flush
	passBegan time.Time   // zero unless a planning pass is running
}

// Flushed records that the database has just answered.
func (l *Lag) Flushed(now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	l.lastFlush = now
}

// Queued records how long agents currently wait for their turn.
func (l *Lag) Queued(now time.Time, wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if wait >= MinDelay {
		l.add(lag.Queue, now, wait)
	}
}

// TimePass times a planning pass, until end is called.
func (l *Lag) TimePass(now func() time.Time) (end func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.passBegan = now()
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.update(now())
		l.passBegan = time.Time{}
	}
}

// SetReported records the periods in which the other replicas report being behind. A period that
// lasted until about the time of its report postpones deadlines, but only from now on. If it applied
// retroactively, a replica that returns after an hour would make the nodes that have died meanwhile
// count as connected again.
func (l *Lag) SetReported(now time.Time, reports []Report) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reported = nil
	for _, r := range reports {
		l.reported = append(l.reported, r.Periods...)
		for _, p := range r.Periods {
			cause := p.Cause
			// This replica could still hear its own agents during another's stall. So count the stall as
			// a queue delay, whose effect lag.MaxPostponement limits.
			if cause == lag.Stalled {
				cause = lag.Queue
			}
			if r.At.Sub(p.Until) <= 2*FlushInterval {
				l.all = l.all.With(cause, now, 0)
			}
		}
	}
}

// A Report holds the periods in which another replica was behind, as that replica reported them at
// time At.
type Report struct {
	At      time.Time
	Periods lag.Periods
}

// Own returns this replica's current periods of being behind.
func (l *Lag) Own(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return l.own.Current(now)
}

// Current returns the current periods of being behind of all replicas.
func (l *Lag) Current(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return slices.Concat(l.own.Current(now), l.reported)
}

// Periods returns the periods in which any replica was behind. It includes a stall that no flush has
// ended yet, because after a stall the caller may run before the next flush does.
func (l *Lag) Periods(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return l.all
}

// update records an ongoing stall or slow planning pass. The caller must hold l.mu.
func (l *Lag) update(now time.Time) {
	l.record(lag.Stalled, l.lastFlush, now, maxFlushGap)
	l.record(lag.Planning, l.passBegan, now, MinDelay)
}

// record adds a delay that has lasted from since until now, unless it is shorter than least. It
// updates each cause at most once a second, because Periods is called for many nodes in a row.
func (l *Lag) record(cause lag.Cause, since, now time.Time, least time.Duration) {
	if since.IsZero() || now.Sub(since) < least {
		return
	}
	for _, p := range l.own {
		if p.Cause == cause && now.Sub(p.Until) < time.Second {
			return
		}
	}
	l.add(cause, now, now.Sub(since))
}

func (l *Lag) add(cause lag.Cause, now time.Time, delay time.Duration) {
	l.own, l.all = l.own.With(cause, now, delay), l.all.With(cause, now, delay)
}
