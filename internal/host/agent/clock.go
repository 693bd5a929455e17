package agent

import "time"

const (
	// clockSlack covers the rounding of a booter's time to whole seconds, and that of a
	// hardware clock.
	clockSlack = 2 * time.Second
	// MaxLoaderTime is the longest that a boot is assumed to take between its script and
	// the start of its kernel.
	MaxLoaderTime = time.Hour
)

// ClockStep returns how far to move a clock that reads now, given that the true time is at
// least earliest and at most uncertainty later. It returns 0 if the clock may be right.
func ClockStep(now, earliest time.Time, uncertainty time.Duration) time.Duration {
	if off := now.Sub(earliest); off < -clockSlack || off > uncertainty+clockSlack {
		return earliest.Sub(now)
	}
	return 0
}
