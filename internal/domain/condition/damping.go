package condition

import (
	"strings"
	"time"
)

// A lasting condition ends with the first report that lacks it, so that a repair shows at once. One that keeps
// returning is held instead: it stays until it has been absent for a time that doubles with each return.
const (
	// recall is how long an ended condition is remembered, and the longest hold. A condition that lasts this
	// long is steady again.
	recall = 4 * time.Hour
	// Holds begin with this return, because a single one may be a second fault, or a repair that failed.
	firstHeldReturn = 2
	firstHold       = 15 * time.Minute
	// acknowledgementGrace is the longest absence that an acknowledgement survives.
	acknowledgementGrace = time.Hour
)

// The notes after the message of a condition that keeps returning.
const (
	intermittentNote = " (comes and goes)"
	heldNote         = " (comes and goes; not at the last check)"
)

// A Phase says how a lasting condition relates to the last report of its source.
type Phase string

const (
	Found Phase = "found"
	Held  Phase = "held"  // absent or milder, and still shown as it was
	Eased Phase = "eased" // a warning that was critical
	Gone  Phase = "gone"  // ended, and remembered in case it returns
)

// Damping is the recent past of a lasting condition.
type Damping struct {
	Phase      Phase
	PhaseSince time.Time
	Returns    int // how often it has returned, or become critical again, in close succession
}

func (d Damping) isRecent(now time.Time) bool { return now.Sub(d.PhaseSince) < recall }

// enter returns the damping of a condition that is in phase p at the time now.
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

// hold is for a lasting condition that its source finds milder, or no longer. It returns the record to
// store if the condition is to stay as it was.
func (r Record) hold(now time.Time) (_ Record, stays bool) {
	if r.Phase != Found && r.Phase != Held {
		return r, false
	}
	r.Damping = r.enter(Held, now)
	if !r.Held {
		r.Held = true
		r.Message = strings.TrimSuffix(r.Message, intermittentNote) + heldNote
	}
	doublings := r.Returns - firstHeldReturn
	return r, doublings >= 0 && now.Sub(r.PhaseSince) < min(firstHold<<min(doublings, 8), recall)
}
