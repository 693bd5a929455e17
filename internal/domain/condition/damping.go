package condition

import (
	"time"

	"muster.internal/internal/domain/backoff"
)

// A condition that is not a one-time event normally ends with the first report that lacks it, so that
// a repair shows at once. A flapping condition is held instead: it is still shown until it has been
// absent for a time that doubles with each return.
const (
	// flapWindow is how long an ended condition is remembered, and the longest hold. A condition that stays
	// in one phase for this long no longer counts as flapping.
	flapWindow = 4 * time.Hour
	// firstHeldReturn is how often a condition must have returned before it is held. A single return may
	// just be a second fault, or a repair that failed.
	firstHeldReturn = 2
	// firstHold is the length of the first hold.
	firstHold = 15 * time.Minute
	// acknowledgementGrace is the longest absence that an acknowledgement survives.
	acknowledgementGrace = time.Hour
)

// These notes are appended to the message of a flapping condition.
const (
	intermittentNote = " (comes and goes)"
	heldNote         = " (comes and goes; not at the last check)"
)

// A Phase says how a condition relates to the last report of its source.
type Phase string

const (
	Found Phase = "found" // listed in the last report
	Held  Phase = "held"  // absent or milder, and still shown as it was
	Eased Phase = "eased" // a warning that was critical
	Gone  Phase = "gone"  // ended, and remembered in case it returns
)

// Damping is the recent history of a condition, which is used to detect flapping.
type Damping struct {
	Phase      Phase
	PhaseSince time.Time
	Returns    int // how often the condition has returned, or become critical again, in close succession
}

func (d Damping) isRecent(now time.Time) bool { return now.Sub(d.PhaseSince) < flapWindow }

// enter returns d after the condition has moved to phase p at the time now. Moving back to Found counts
// as a return, and the count restarts if the previous phase lasted for flapWindow. Neither applies to a
// condition that was Held, because to operators it never went away.
func (d Damping) enter(p Phase, now time.Time) Damping {
	switch {
	case p == d.Phase:
		return d
	case !d.isRecent(now) && d.Phase != Held:
		d.Returns = 0
	case p == Found && d.Phase != Held:
		d.Returns++
	}
	return Damping{p, now, d.Returns}
}

// hold decides whether a condition is still shown unchanged although its source now finds it milder, or
// does not find it at all. If stays is true, the condition is flapping, and the result is the record to store.
func (r Record) hold(now time.Time) (_ Record, stays bool) {
	if r.Phase != Found && r.Phase != Held {
		return r, false
	}
	r.Damping = r.enter(Held, now)
	r.Held = true
	r.Message = r.PlainMessage + heldNote
	doublings := r.Returns - firstHeldReturn
	if doublings < 0 {
		return r, false // the condition has not returned often enough to count as flapping
	}
	return r, now.Sub(r.PhaseSince) < backoff.Delay(firstHold, flapWindow, doublings)
}
