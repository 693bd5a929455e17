package steady

import (
	"time"

	"golang.org/x/sys/unix"
)

// timeSuspended returns how long the system has been suspended since it booted.
func timeSuspended() time.Duration {
	var boot, monotonic unix.Timespec
	// Only CLOCK_BOOTTIME advances during a suspend. It is read first, so that a delay between the
	// two calls cannot look like a suspend.
	if unix.ClockGettime(unix.CLOCK_BOOTTIME, &boot) != nil || unix.ClockGettime(unix.CLOCK_MONOTONIC, &monotonic) != nil {
		return 0
	}
	return time.Duration(boot.Nano() - monotonic.Nano())
}
