// Package clock decides whether the control plane's clock is plausible, and recognizes the times that a
// wrong clock has stored.
package clock

import (
	"math"
	"time"
)

// MaxSkew is the tolerated difference between the clocks of replicas.
const MaxSkew = 2 * time.Minute

// Horizon returns the latest plausible value of a stored time, for use in database queries. A stored
// time after the result was written by a clock that was ahead. maxAhead is how far in the future such a
// time may be when it is written: 0 for an event, or the longest timeout for a deadline.
func Horizon(now time.Time, maxAhead time.Duration) time.Time { return now.Add(maxAhead + MaxSkew) }

// IsFuture reports whether a stored time came from a clock that was ahead and has since been corrected.
// The first argument is normally the time of a past event, and the second is the current time. To check a
// deadline instead, pass the latest value that the deadline could validly have as the second argument.
func IsFuture(stored, now time.Time) bool { return stored.After(Horizon(now, 0)) }

// Since returns the time since a stored event. A time in the future came from a wrong clock, so Since
// returns the longest possible duration for it, as if the event had never happened.
func Since(stored, now time.Time) time.Duration {
	if IsFuture(stored, now) {
		return math.MaxInt64
	}
	return now.Sub(stored)
}
