package agent

import "time"

const (
	// clockSlack is the error that a clock may have without being corrected. It allows for the booter's
	// time and the hardware clock each being rounded to whole seconds.
	clockSlack = 2 * time.Second
	// MaxLoaderTime is the longest time that is assumed to pass between the booter rendering a boot
	// script and the start of the kernel.
	MaxLoaderTime = time.Hour
)

// ClockStep returns how far to move a clock whose current reading is the argument now. The true time is
// known to lie between earliest and earliest+uncertainty. ClockStep returns 0 if the clock may be right.
func ClockStep(now, earliest time.Time, uncertainty time.Duration) time.Duration {
	if off := now.Sub(earliest); off < -clockSlack || off > uncertainty+clockSlack {
		return earliest.Sub(now)
	}
	return 0
}
