// Package steady provides a wall clock that does not jump when the system clock is set.
package steady

import (
	"sync"
	"time"
)

// minStep is the smallest change of the system clock that counts as a step, that is, a sudden jump. The
// gradual corrections of NTP never add up to a step, because they change the monotonic clock as well.
const minStep = time.Second

// A Clock reads the system clock once, and from then on adds the time that has elapsed,
// including time in suspend. It is safe for concurrent use.
type Clock struct {
	system    func() time.Time
	elapsed   func() time.Duration // monotonic; stands still in suspend
	suspended func() time.Duration // total time in suspend

	mu     sync.Mutex
	origin time.Time     // the clock's time is origin plus elapsed()
	slept  time.Duration // the last result of suspended
	offset time.Duration // how far the system clock was ahead of this Clock after it last jumped
	floor  time.Time     // a time that is known to have passed; see SetFloor
}

// New returns a clock that starts at the time of system, which is normally time.Now.
func New(system func() time.Time) *Clock {
	start := time.Now()
	return newClock(system, func() time.Duration { return time.Since(start) }, timeSuspended)
}

func newClock(system func() time.Time, elapsed, suspended func() time.Duration) *Clock {
	return &Clock{
		system:    system,
		elapsed:   elapsed,
		suspended: suspended,
		origin:    system().Round(0).Add(-elapsed()), // Round(0) strips the monotonic reading
		slept:     suspended(),
	}
}

// SetFloor tells c that the true time is at least t. If c shows an earlier time, the system clock must have
// been wrong when c was created. In that one case c does jump: when the system clock is later set to t or
// beyond, c takes over its time.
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

// Offset returns how far the system clock is ahead of c. It is negative after the system clock was set
// back.
func (c *Clock) Offset() time.Duration {
	_, offset := c.read()
	return offset
}

// read returns the clock's time, and how far the system clock is ahead of that time.
func (c *Clock) read() (now time.Time, offset time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	system, elapsed := c.system().Round(0), c.elapsed()
	now = c.origin.Add(elapsed)
	// If the two clocks are as far apart as before, the system clock has not jumped.
	if (system.Sub(now) - c.offset).Abs() < minStep {
		return now, c.offset
	}

	// The system clock has jumped. If the machine was suspended, that time has really passed.
	if slept := c.suspended(); slept-c.slept >= minStep {
		c.origin, c.slept = c.origin.Add(slept-c.slept), slept
		now = c.origin.Add(elapsed)
	}
	// Follow a step that corrects a system clock which was wrong at the start; see SetFloor.
	if now.Before(c.floor) && !system.Before(c.floor) {
		c.origin, now = system.Add(-elapsed), system
	}
	c.offset = system.Sub(now).Round(minStep)
	return now, c.offset
}
