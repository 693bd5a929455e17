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
	// maxFlushGap is the time between two successful flushes that counts as a stall of this replica or its
	// database. It must not exceed BrokenLinkGrace, or a node would be blamed first.
	maxFlushGap = 3 * FlushInterval
	// MinDelay is the shortest wait for a turn, or planning pass, that counts as being behind.
	MinDelay = ratelimit.HandshakeQueueTimeout
)

// A Lag notices when this replica is behind, and learns when others are. Nodes are not to blame for what they
// miss in that time.
// A simulated clock jumps, so nothing should be recorded by one.
type Lag struct {
	mu                   sync.Mutex
	own, all             lag.Periods // of this replica, and of any
	reported             lag.Periods // what the others currently report
	lastFlush, passBegan time.Time   // zero if there is none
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

// SetReported records the periods that the other replicas currently report.
// Those that lasted until about the time of their report postpone deadlines from now on. They do not reach
// back: a replica that returns after an hour would revive the nodes that have died meanwhile.
func (l *Lag) SetReported(now time.Time, reports []Report) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reported = nil
	for _, r := range reports {
		l.reported = append(l.reported, r.Periods...)
		for _, p := range r.Periods {
			cause := p.Cause
			if cause == lag.Stalled { // this replica has heard its own agents, so lag.MaxPostponement applies
				cause = lag.Queue
			}
			if r.At.Sub(p.Until) <= 2*FlushInterval {
				l.all = l.all.With(cause, now, 0)
			}
		}
	}
}

// A Report is how another replica was behind at some time.
type Report struct {
	At      time.Time
	Periods lag.Periods
}

// Own returns the ways in which this replica is behind now.
func (l *Lag) Own(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return l.own.Current(now)
}

// Current returns the ways in which this replica and the others are behind now.
func (l *Lag) Current(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return slices.Concat(l.own.Current(now), l.reported)
}

// Periods returns when any replica was behind. It includes a stall that no flush has ended yet, because
// any task may be the first to run after one.
func (l *Lag) Periods(now time.Time) lag.Periods {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.update(now)
	return l.all
}

func (l *Lag) update(now time.Time) {
	l.record(lag.Stalled, l.lastFlush, now, maxFlushGap)
	l.record(lag.Planning, l.passBegan, now, MinDelay)
}

// record notes a delay that has lasted from since, unless it is shorter than least. It does so once a
// second, because Periods is called for many nodes in a row.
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
