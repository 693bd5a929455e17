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
	// MinDelay is the shortest delay at which this replica counts as overloaded. It applies to the time
	// that agents wait to be served, and to the duration of a planning pass.
	MinDelay = ratelimit.HandshakeQueueTimeout
)

// A Lag records the periods in which this replica or another replica was behind, that is, overloaded
// or stalled. Nodes' deadlines are postponed for those periods, so that no node is blamed for the
// control plane's own delay. Callers should record nothing with a simulated clock, whose jumps would
// look like stalls.
type Lag struct {
	mu        sync.Mutex
	own       lag.Periods // when this replica was behind
	all       lag.Periods // when any replica was behind
	reported  lag.Periods // what the other replicas currently report
	lastFlush time.Time   // zero before the first flush
	passBegan time.Time   // zero unless a planning pass is running
}

// Flushed records that the periodic flush of last-seen times has just reached the database. A gap of
// maxFlushGap or more between two calls counts as a stall.
func (l *Lag) Flushed(now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	l.lastFlush = now
}

// Queued records how long agents currently wait before this replica serves them. A wait of MinDelay or
// more counts as overload.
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

// SetReported records the periods in which the other replicas say that they were overloaded or stalled.
// A period that was still going on when it was reported postpones nodes' deadlines, but is treated as if
// it began now. If its real start counted, a replica that returns from a stall of an hour would make the
// nodes that died during that hour count as connected again.
func (l *Lag) SetReported(now time.Time, reports []Report) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reported = nil
	for _, r := range reports {
		l.reported = append(l.reported, r.Periods...)
		for _, p := range r.Periods {
			cause := p.Cause
			// While another replica was stalled, this replica could still hear its own agents. So count
			// the stall as a mere queue delay, which postpones deadlines by at most lag.MaxPostponement.
			if cause == lag.Stalled {
				cause = lag.Queue
			}
			if r.At.Sub(p.Until) <= 2*FlushInterval {
				l.all = l.all.With(cause, now, 0)
			}
		}
	}
}

// A Report holds the periods in which another replica was overloaded or stalled, as that replica
// reported them at time At.
type Report struct {
	At      time.Time
	Periods lag.Periods
}

// Own returns the periods of overload or stall that this replica is currently in.
func (l *Lag) Own(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return l.own.Current(now)
}

// Current returns the periods of overload or stall that this replica or any other is currently in.
func (l *Lag) Current(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return slices.Concat(l.own.Current(now), l.reported)
}

// Periods returns the periods in which any replica was overloaded or stalled. If the next call of Flushed
// is overdue, that already counts as a stall, because when this replica wakes up from a stall, Periods may
// be called before Flushed.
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

// record adds a delay that has lasted from start until now, unless it is shorter than minDelay. It
// updates each cause at most once a second, because Periods is called for many nodes in a row.
func (l *Lag) record(cause lag.Cause, start, now time.Time, minDelay time.Duration) {
	if start.IsZero() || now.Sub(start) < minDelay {
		return
	}
	for _, p := range l.own {
		if p.Cause == cause && now.Sub(p.Until) < time.Second {
			return
		}
	}
	l.add(cause, now, now.Sub(start))
}

func (l *Lag) add(cause lag.Cause, now time.Time, delay time.Duration) {
	l.own, l.all = l.own.With(cause, now, delay), l.all.With(cause, now, delay)
}
