package control

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/steady"
)

// Every stored time and deadline comes from one clock, which ignores steps of the system
// clock. Setting the system clock therefore neither expires nor prolongs anything.

// openClock sets the control plane's clock.
func (c *Control) openClock() {
	if c.now = c.cfg.Now; c.now != nil {
		return
	}
	if c.cfg.SystemClock == nil {
		c.cfg.SystemClock = time.Now
	}
	c.clock = steady.New(c.cfg.SystemClock)
	c.now = c.clock.Now
}

// setClockFloor lets the clock follow one correction of the system clock if that is provably
// behind, as on a server without a battery-backed clock that starts musterd before NTP.
func (c *Control) setClockFloor(ctx context.Context) error {
	if c.clock == nil {
		return nil
	}
	newest, err := c.store.Audit(ctx, api.AuditFilter{Paging: api.Paging{Limit: 1}, NewestFirst: true})
	floor := pki.EarliestTime
	for _, e := range newest.Items {
		if at := e.At.Add(-store.MaxClockSkew); at.After(floor) { // another replica may have written it
			floor = at
		}
	}
	if c.clock.SetFloor(floor); c.now().Before(floor) {
		c.log.Warn("the system clock reads a time that has already passed; musterd will follow it once it is corrected", "system_clock", c.now().UTC(), "passed", floor.UTC())
	}
	return err
}

// clockOffset returns how far the system clock has been set ahead of the control plane's.
func (c *Control) clockOffset() time.Duration {
	if c.clock == nil {
		return 0
	}
	return c.clock.Offset()
}

// clockStep is like clockOffset, but rounded and 0 if it is too small to report.
func (c *Control) clockStep() time.Duration {
	now := c.now()
	return api.ClockSkew(now.Add(c.clockOffset()), now)
}

// latestTime returns the later of the control plane's and the system's time. After a step,
// either may be the right one.
func (c *Control) latestTime() time.Time { return c.now().Add(max(c.clockOffset(), 0)) }

// logClockStep logs a step of the system clock once. The caller must hold c.ticking.
func (c *Control) logClockStep() {
	step := c.clockStep()
	switch {
	case step == c.loggedStep:
		return
	case step == 0:
		c.log.Info("the system clock agrees with musterd's clock again")
	default:
		c.log.Warn("the system clock was set, and musterd keeps its own time; correct the system clock, or restart musterd if it is right", "offset", step)
	}
	c.loggedStep = step
	c.presence.changes.Add(1) // the cached status shows the step
}
