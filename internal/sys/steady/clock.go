// Package steady provides a wall clock that does not jump when the system clock is set.
package steady

import (
	"sync"
	"time"
)

// minStep is the smallest change of the system clock that counts as a step. Gradual
// corrections, as NTP makes them, also apply to the monotonic clock.
const minStep = time.Second

// A Clock reads the system clock once, and from then on adds the time that has elapsed,
// including time in suspend. It is safe for concurrent use.
type Clock struct {
	system    func() time.Time
	elapsed   func() time.Duration // monotonic; stands still in suspend
	suspended func() time.Duration // total time in suspend

	mu     sync.Mutex
	origin time.Time     // the reading when elapsed is zero
	slept  time.Duration // the last result of suspended
	offset time.Duration // of the system clock, at its last step
	floor  time.Time
}

// New returns a clock that starts at the time of system, which is normally time.Now.
func New(system func() time.Time) *Clock {
	start := time.Now()
	return newClock(system, func() time.Duration { return time.Since(start) }, timeSuspended)
}

func newClock(system func() time.Time, elapsed, suspended func() time.Duration) *Clock {
	return &Clock{system: system, elapsed: elapsed, suspended: suspended, origin: system().Round(0).Add(-elapsed()), slept: suspended()}
}

// SetFloor gives the clock a time that is known to have passed. A clock that reads less was
// started by a wrong system clock, and follows the step that takes the system clock past t.
func (c *Clock) SetFloor(t time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.floor = t
}

// Now returns the current time. It never decreases.
func (c *Clock) Now() time.Time {
	now, _ := c.read()
	return now
}

// Offset returns how far the system clock is ahead of c. It is negative after a step back.
func (c *Clock) Offset() time.Duration {
	_, offset := c.read()
	return offset
}

func (c *Clock) read() (now time.Time, offset time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	system, elapsed := c.system().Round(0), c.elapsed()
	now = c.origin.Add(elapsed)
	if (system.Sub(now) - c.offset).Abs() < minStep {
		return now, c.offset
	}
	if slept := c.suspended(); slept-c.slept >= minStep { // waking up also moves the system clock
		c.origin, c.slept = c.origin.Add(slept-c.slept), slept
		now = c.origin.Add(elapsed)
	}
	if now.Before(c.floor) && !system.Before(c.floor) {
		c.origin, now = system.Add(-elapsed), system
	}
	c.offset = system.Sub(now).Round(minStep)
	return now, c.offset
}
