package linux

import (
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// SetClock sets the system clock.
func (m *Machine) SetClock(t time.Time) error {
	tv := unix.NsecToTimeval(t.UnixNano())
	if err := unix.Settimeofday(&tv); err != nil {
		return fmt.Errorf("cannot set the clock: %w", err)
	}
	return nil
}

// SetHostname sets the hostname. It does nothing if name is empty.
func (m *Machine) SetHostname(name string) error {
	if name == "" {
		return nil
	}
	if err := unix.Sethostname([]byte(name)); err != nil {
		return fmt.Errorf("cannot set the hostname: %w", err)
	}
	return nil
}
