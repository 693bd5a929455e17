package linux

import "golang.org/x/sys/unix"

// unsynchronizedError is the maximum error, in microseconds, that the kernel reports for a
// clock that no time daemon has adjusted.
const unsynchronizedError = 16_000_000

// ClockSynchronized reports whether a time daemon has synchronized the clock. The kernel
// raises the error again when the daemon stops adjusting it, and reaches the limit after
// about nine hours. The status bit STA_UNSYNC would not do: chrony clears it only with rtcsync.
func ClockSynchronized() bool {
	var state unix.Timex
	_, err := unix.Adjtimex(&state)
	return err == nil && state.Maxerror < unsynchronizedError
}
