// Package lag records when the control plane was behind (stalled or overloaded), and postpones the
// deadlines that nodes may have missed for that reason.
package lag

import (
	"slices"
	"time"
)

const (
	// MaxPostponement limits how long a slow control plane postpones a deadline. A control plane that
	// is always behind must still notice a dead node.
	MaxPostponement = 10 * time.Minute
	// After a period in which the control plane was behind, agents get twice the period's length to
	// reconnect, within these bounds. That is because their backoff grows during an outage, up to a minute.
	minRecovery, maxRecovery = 20 * time.Second, 2 * time.Minute
	// margin is how long after the end of a period a node's timer may start and still be postponed. A
	// connection that broke during the period may be noticed only a little later.
	margin = 5 * time.Second
	// retention is how long a period is kept after its end.
	retention = time.Hour
)

// A Cause is the way in which the control plane is behind.
type Cause string

// The causes. Their values also appear as metric labels.
const (
	Stalled  Cause = "stalled"  // the control plane was frozen, or its database did not respond
	Queue    Cause = "queue"    // agents' requests waited in the queue
	Planning Cause = "planning" // a planning pass was slow, which delays declarations but no agent's request
)

// Causes lists every cause.
var Causes = []Cause{Stalled, Queue, Planning}

// A Period is a time in which the control plane was behind for one cause.
type Period struct {
	Cause       Cause
	From, Until time.Time
	Delay       time.Duration // as last measured
	Replica     string        // the host of the replica that was behind; empty for this replica
}

// recovery returns how long agents get to reconnect after p has ended.
func (p Period) recovery() time.Duration {
	return min(max(minRecovery, 2*p.Until.Sub(p.From)), maxRecovery)
}

// isOpen reports whether a delay that begins at t follows p closely enough to extend p, instead of
// starting a new period.
func (p Period) isOpen(t time.Time) bool {
	// Anyone who can connect can make requests queue up, and could postpone deadlines unnoticed with
	// repeated short bursts. So a period of queueing can be extended for as long as it postpones deadlines.
	// The bursts then merge into one long period, which shows in the fleet's status.
	if p.Cause == Queue {
		return t.Sub(p.Until) < p.recovery()
	}
	return t.Sub(p.Until) < minRecovery
}

// Periods is a list of periods, sorted by From. Its methods never modify the list.
type Periods []Period

// With returns a copy of the list that also covers a delay of the given length, ending at the time now.
// The delay is merged with a period of the same cause that it closely follows (see isOpen). Periods that
// ended long ago are dropped.
func (all Periods) With(cause Cause, now time.Time, delay time.Duration) Periods {
	next := Period{Cause: cause, From: now.Add(-delay), Until: now, Delay: delay}
	kept := make(Periods, 0, len(all)+1)
	for _, p := range all {
		switch {
		case p.Cause == cause && p.isOpen(next.From):
			if p.From.Before(next.From) {
				next.From = p.From
			}
		case now.Sub(p.Until) < retention:
			kept = append(kept, p)
		}
	}
	at, _ := slices.BinarySearchFunc(kept, next, func(a, b Period) int { return a.From.Compare(b.From) })
	return slices.Insert(kept, at, next)
}

// Deadline returns when a node must have finished some work, given the work's start and its time limit.
// Time in which the control plane was behind does not count against the limit.
func (all Periods) Deadline(start time.Time, limit time.Duration) time.Time {
	return all.postpone(start, limit, "")
}

// SilenceDeadline returns when an agent's next request must have arrived. It is like Deadline, but
// ignores periods of slow planning, because those do not delay agents' requests.
func (all Periods) SilenceDeadline(lastContact time.Time, limit time.Duration) time.Time {
	return all.postpone(lastContact, limit, Planning)
}

// QueueEnd returns the time by which agents should have reconnected after the last period of queueing.
// It returns the zero time if there was no such period.
func (all Periods) QueueEnd() (end time.Time) {
	for _, p := range all {
		if p.Cause == Queue {
			end = later(end, p.Until.Add(p.recovery()))
		}
	}
	return end
}

// postpone returns start+limit, moved later by the periods that overlap that interval. Periods whose
// cause is ignoredCause do not count. The deadline moves by at most MaxPostponement, except after a stall.
func (all Periods) postpone(start time.Time, limit time.Duration, ignoredCause Cause) time.Time {
	due := start.Add(limit)
	latest := due.Add(MaxPostponement)
	for _, p := range all {
		if p.Cause == ignoredCause || !due.After(p.From) || start.After(p.Until.Add(margin)) {
			continue
		}
		if p.Cause == Stalled {
			// A stalled control plane could not receive any request, so even a very long stall is excused.
			latest = later(latest, p.Until.Add(maxRecovery))
		}
		// Give back the time lost in p, and in any case leave agents time to reconnect after p.
		lost := max(0, p.Until.Sub(later(start, p.From)))
		due = later(due.Add(lost), p.Until.Add(p.recovery()))
		if due.After(latest) {
			due = latest
		}
	}
	return due
}

// Current returns the periods that have not ended, or ended so recently that a new delay would extend them.
func (all Periods) Current(now time.Time) Periods {
	return slices.DeleteFunc(slices.Clone(all), func(p Period) bool { return !p.isOpen(now) })
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
