package condition

import (
	"time"

	"muster.internal/internal/domain/backoff"
)

// A condition (a hardware fault) that is not a one-time event normally ends with the first report that
// lacks it, so that a repair shows at once. A condition that keeps ending and returning (flapping) is
// "held" instead: it is still shown until it has been absent for a time that doubles with each return.
const (
	// flapWindow is how long an ended condition is remembered, and the longest time that an absent
	// condition is still shown. A condition that stays in one Phase for this long no longer counts as
	// flapping.
	flapWindow = 4 * time.Hour
	// firstHeldReturn is how often a condition must have returned to count as flapping. A single return
	// may just be a second fault, or a repair that failed.
	firstHeldReturn = 2
	// firstHold is how long an absent condition is still shown when it first counts as flapping.
	firstHold = 15 * time.Minute
	// acknowledgementGrace is how long a condition may be absent and still keep an operator's
	// acknowledgement when it returns.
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
	Held  Phase = "held"  // absent from the last report or less severe in it, but still shown as before
	Eased Phase = "eased" // was critical, and is now only a warning
	Gone  Phase = "gone"  // ended, and remembered in case it returns
)

// Damping is the recent history of a condition, which is used to detect flapping.
type Damping struct {
	Phase      Phase
	PhaseSince time.Time
	Returns    int // how often the condition has returned, or become critical again, in close succession
}

func (d Damping) isRecent(now time.Time) bool { return now.Sub(d.PhaseSince) < flapWindow }

// enter returns d after the condition has moved to phase p at the time now. If the previous phase lasted
// for flapWindow, Returns is reset to 0. Otherwise moving back to Found increments Returns. Leaving the
// phase Held does neither, because operators never saw the condition go away.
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

// hold is for a condition that the latest report omits or rates as less severe. If the result stays is
// true, the condition is flapping and is still shown as before; the caller then stores the returned record.
func (r Record) hold(now time.Time) (_ Record, stays bool) {
	if r.Phase != Found && r.Phase != Held {
		return r, false
	}
	r.Damping = r.enter(Held, now)
	r.Message = r.PlainMessage + heldNote
	doublings := r.Returns - firstHeldReturn
	if doublings < 0 {
		return r, false // the condition has not returned often enough to count as flapping
	}
	// The condition stays for firstHold, doubled for each further return, but at most for flapWindow.
	return r, now.Sub(r.PhaseSince) < backoff.Delay(firstHold, flapWindow, doublings)
}
