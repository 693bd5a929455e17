// Package clock decides whether the control plane's clock is plausible, and recognizes the times that a
// wrong clock has stored.
package clock

import (
	"math"
	"time"
)

// MaxSkew is the tolerated difference between the clocks of replicas.
const MaxSkew = 2 * time.Minute

// Horizon returns the latest plausible value of a stored time that is at most longest ahead when it is written.
// It is IsFuture for queries.
func Horizon(now time.Time, longest time.Duration) time.Time { return now.Add(longest + MaxSkew) }

// IsFuture reports whether a stored time came from a clock that was ahead and has since been corrected.
// The time must be that of an event. For a deadline, pass the latest that it could be as now.
func IsFuture(stored, now time.Time) bool { return stored.After(Horizon(now, 0)) }

// Since returns the time since a stored event. An event from the future does not count, so it is as old as can be.
func Since(stored, now time.Time) time.Duration {
	if IsFuture(stored, now) {
		return math.MaxInt64
	}
	return now.Sub(stored)
}
