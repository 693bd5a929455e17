package linux

import (
	"fmt"
	"os"
	"path/filepath"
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

// SaveClock copies the system clock to the hardware clock, from which the next boot starts.
func (m *Machine) SaveClock() error {
	f, err := os.Open(filepath.Join(m.Dev, "rtc0"))
	if err == nil {
		defer f.Close()
		t := time.Now().UTC()
		err = unix.IoctlSetRTCTime(int(f.Fd()), &unix.RTCTime{Year: int32(t.Year() - 1900), Mon: int32(t.Month() - 1), Mday: int32(t.Day()),
			Hour: int32(t.Hour()), Min: int32(t.Minute()), Sec: int32(t.Second())})
	}
	if err != nil {
		return fmt.Errorf("cannot set the hardware clock: %w", err)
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
