// Package lag describes when the control plane was behind, and postpones the deadlines that nodes may have
// missed because of it.
package lag

import (
	"slices"
	"time"
)

const (
	// MaxPostponement limits how long a slow control plane postpones a deadline. One that is always
	// behind must still notice a dead node.
	MaxPostponement = 10 * time.Minute
	// After a period, agents get twice its length to return, within these bounds. Their pauses between
	// attempts grow with the outage, up to a minute.
	minRecovery, maxRecovery = 20 * time.Second, 2 * time.Minute
	// margin allows for the imprecise end of a period: connections that it broke are noticed later.
	margin = 5 * time.Second
	// memory is how long a period is kept after its end.
	memory = time.Hour
)

// A Cause is the way in which the control plane is behind.
type Cause string

// The values are labels of a metric.
const (
	Stalled  Cause = "stalled"  // it was frozen, or its database did not respond
	Queue    Cause = "queue"    // agents waited for their turn
	Planning Cause = "planning" // a planning pass was slow, which delays declarations but no agent's request
)

// Causes lists every cause.
var Causes = []Cause{Stalled, Queue, Planning}

// A Period is a time in which the control plane was behind for one cause.
type Period struct {
	Cause       Cause
	From, Until time.Time
	Delay       time.Duration // as last measured
	Replica     string        // the host of another replica that reported it, or ""
}

// recovery returns the time that agents get to return after p.
func (p Period) recovery() time.Duration {
	return min(max(minRecovery, 2*p.Until.Sub(p.From)), maxRecovery)
}

// isOpen reports whether a delay that begins at t continues p. Anyone who can connect can cause a queue, so
// its periods stay open while they postpone deadlines. Bursts then add up to one that the status shows.
func (p Period) isOpen(t time.Time) bool {
	return t.Sub(p.Until) < minRecovery || p.Cause == Queue && t.Sub(p.Until) < p.recovery()
}

// Periods is sorted by From. Its methods never modify it.
type Periods []Period

// With returns the periods after a delay that has lasted until now.
func (all Periods) With(cause Cause, now time.Time, delay time.Duration) Periods {
	next, kept := Period{Cause: cause, From: now.Add(-delay), Until: now, Delay: delay}, make(Periods, 0, len(all)+1)
	for _, p := range all {
		switch {
		case p.Cause == cause && p.isOpen(next.From):
			if p.From.Before(next.From) {
				next.From = p.From
			}
		case now.Sub(p.Until) < memory:
			kept = append(kept, p)
		}
	}
	at, _ := slices.BinarySearchFunc(kept, next, func(a, b Period) int { return a.From.Compare(b.From) })
	return slices.Insert(kept, at, next)
}

// Deadline returns when a node's time for a step is over, if it had limit from start. Time in which the
// control plane was behind does not count.
func (all Periods) Deadline(start time.Time, limit time.Duration) time.Time {
	return all.postpone(start, limit, "")
}

// SilenceDeadline is like Deadline for an agent's next request, which slow planning does not delay.
func (all Periods) SilenceDeadline(lastContact time.Time, limit time.Duration) time.Time {
	return all.postpone(lastContact, limit, Planning)
}

// QueueEnd returns when the agents that have waited for a turn have had time to return, or zero if none has.
func (all Periods) QueueEnd() (end time.Time) {
	for _, p := range all {
		if p.Cause == Queue {
			end = later(end, p.Until.Add(p.recovery()))
		}
	}
	return end
}

func (all Periods) postpone(start time.Time, limit time.Duration, ignored Cause) time.Time {
	due := start.Add(limit)
	latest := due.Add(MaxPostponement)
	for _, p := range all {
		if p.Cause == ignored || !due.After(p.From) || start.After(p.Until.Add(margin)) {
			continue
		}
		if p.Cause == Stalled { // it has heard nobody, for however long
			latest = later(latest, p.Until.Add(maxRecovery))
		}
		lost := max(0, p.Until.Sub(later(start, p.From)))
		if due = later(due.Add(lost), p.Until.Add(p.recovery())); due.After(latest) {
			due = latest
		}
	}
	return due
}

// Current returns the periods that have not ended, or could still be continued.
func (all Periods) Current(now time.Time) Periods {
	return slices.DeleteFunc(slices.Clone(all), func(p Period) bool { return !p.isOpen(now) })
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
