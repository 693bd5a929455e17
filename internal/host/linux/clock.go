package linux

import (
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
)

// unsynchronizedError is the maximum error, in microseconds, that the kernel reports for a
// clock that no time daemon has adjusted.
const unsynchronizedError = 16_000_000

// ClockSynchronized reports whether a time daemon has synchronized the clock, judging by the kernel's
// estimate of the maximum error. That estimate grows when the daemon stops adjusting the clock, and reaches
// unsynchronizedError after about nine hours. The status bit STA_UNSYNC is not used, because chrony clears
// it only with the option rtcsync.
func ClockSynchronized() bool {
	var state unix.Timex
	_, err := unix.Adjtimex(&state)
	return err == nil && state.Maxerror < unsynchronizedError
}

// SetClock sets the system clock.
func (m *Machine) SetClock(t time.Time) error {
	tv := unix.NsecToTimeval(t.UnixNano())
	if err := unix.Settimeofday(&tv); err != nil {
		return fmt.Errorf("cannot set the clock: %w", err)
	}
	return nil
}

// SaveClock copies the system clock to the hardware clock, from which the next boot starts.
func (m *Machine) SaveClock() error {
	f, err := os.Open(filepath.Join(m.Dev, "rtc0"))
	if err != nil {
		return fmt.Errorf("cannot set the hardware clock: %w", err)
	}
	defer f.Close()
	t := time.Now().UTC()
	err = unix.IoctlSetRTCTime(int(f.Fd()), &unix.RTCTime{
		Year: int32(t.Year() - 1900), // years and months count as in C's struct tm
		Mon:  int32(t.Month() - 1),
		Mday: int32(t.Day()),
		Hour: int32(t.Hour()),
		Min:  int32(t.Minute()),
		Sec:  int32(t.Second()),
	})
	if err != nil {
		return fmt.Errorf("cannot set the hardware clock: %w", err)
	}
	return nil
}
