package core

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/sys/steady"
)

// A Clock is the source of every stored time and deadline. It ignores steps of the system clock.
// Setting the system clock therefore neither expires nor prolongs anything.
type Clock struct {
	Now        func() time.Time
	steady     *steady.Clock // nil if the clock is simulated
	loggedStep time.Duration
}

// NewClock returns a clock that reads simulated or, if that is nil, starts at system. The default of
// system is time.Now.
func NewClock(simulated, system func() time.Time) *Clock {
	if simulated != nil {
		return &Clock{Now: simulated}
	}
	if system == nil {
		system = time.Now
	}
	s := steady.New(system)
	return &Clock{Now: s.Now, steady: s}
}

// Simulated reports whether the clock is a simulation's.
func (c *Clock) Simulated() bool { return c.steady == nil }

// Offset returns how far the system clock has been set ahead of the control plane's.
func (c *Clock) Offset() time.Duration {
	if c.Simulated() {
		return 0
	}
	return c.steady.Offset()
}

// Step is like Offset, but rounded and 0 if it is too small to report.
func (c *Clock) Step() time.Duration {
	now := c.Now()
	return api.ClockSkew(now.Add(c.Offset()), now)
}

// Latest returns the later of the control plane's and the system's time. After a step,
// either may be the right one.
func (c *Clock) Latest() time.Time { return c.Now().Add(max(c.Offset(), 0)) }

// SetClockFloor lets the clock follow one correction of the system clock if that is provably
// behind, as on a server without a battery-backed clock that starts musterd before NTP.
func (c *Core) SetClockFloor(ctx context.Context) error {
	if c.Clock.Simulated() {
		return nil
	}
	newest, err := c.SearchAudit(ctx, audit.Query{}, api.Paging{Limit: 1}, true)
	floor := pki.EarliestTime
	for _, e := range newest.Items {
		if at := e.At.Add(-store.MaxClockSkew); at.After(floor) { // another replica may have written it
			floor = at
		}
	}
	if c.Clock.steady.SetFloor(floor); c.Now().Before(floor) {
		c.Log.Warn("the system clock reads a time that has already passed; musterd will follow it once it is corrected",
			"system_clock", c.Now().UTC(), "passed", floor.UTC())
	}
	return err
}

// LogClockStep logs a step of the system clock once. It is not safe for concurrent use.
func (c *Core) LogClockStep() {
	step := c.Clock.Step()
	switch {
	case step == c.Clock.loggedStep:
		return
	case step == 0:
		c.Log.Info("the system clock agrees with musterd's clock again")
	default:
		c.Log.Warn("the system clock was set, and musterd keeps its own time; correct the system clock, or restart musterd if it is right", "offset", step)
	}
	c.Clock.loggedStep = step
	c.Presence.Changes.Add(1) // the cached status shows the step
}
