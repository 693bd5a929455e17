package agent

import "time"

const (
	// clockSlack covers the rounding of a booter's time to whole seconds, and that of a
	// hardware clock.
	clockSlack = 2 * time.Second
	// MaxLoaderTime is the longest time that is assumed to pass between the booter rendering a boot
	// script and the start of the kernel.
	MaxLoaderTime = time.Hour
)

// ClockStep returns how far to move a clock that currently reads now. The true time is known to lie
// between earliest and earliest+uncertainty. It returns 0 if the clock may be right.
func ClockStep(now, earliest time.Time, uncertainty time.Duration) time.Duration {
	if off := now.Sub(earliest); off < -clockSlack || off > uncertainty+clockSlack {
		return earliest.Sub(now)
	}
	return 0
}
