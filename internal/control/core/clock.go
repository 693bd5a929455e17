package core

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/sys/steady"
)

// A Clock is the source of every stored time and deadline. It ignores steps of the system clock.
// Setting the system clock therefore neither expires nor prolongs anything.
type Clock struct {
	Now func() time.Time
	// Checked says that the clock can be in doubt. A simulated one may jump as it likes, unless its
	// simulation sets this and checks the clock itself.
	Checked    bool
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
	return &Clock{Now: s.Now, Checked: true, steady: s}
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
	if err := c.StartClockRecord(ctx, c.Now()); err != nil {
		return err
	}
	record, err := c.ClockRecord(ctx)
	if err != nil {
		return err
	}
	floor := pki.EarliestTime
	if at := record.SeenAt.Add(-clock.MaxSkew); at.After(floor) { // another replica may have written it
		floor = at
	}
	c.Clock.steady.SetFloor(floor)
	if clock.IsFuture(record.SeenAt, c.Now()) {
		c.SetPassedTime(record.SeenAt)
	}
	if c.Now().Before(floor) {
		c.Log.Warn("the system clock reads a time that has already passed; musterd will follow it once it is corrected",
			"system_clock", c.Now().UTC(), "passed", floor.UTC())
	}
	return nil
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

// ClockRecord returns what the replicas share about the time. It is zero unless the clock is Checked.
func (c *Core) ClockRecord(ctx context.Context) (clock.Record, error) {
	if !c.Clock.Checked {
		return clock.Record{}, nil
	}
	return db.Load(ctx, c.Read, "reading the recorded time", func(r *db.ReadTx) (clock.Record, error) { return store.FindClockRecord(r) })
}

// ClockDoubt returns why the clock of this replica, or of another, is implausible.
func (c *Core) ClockDoubt(ctx context.Context) (clock.Doubt, error) {
	record, err := c.ClockRecord(ctx)
	return record.DoubtAt(c.Now()), err
}

// MayExpire reports whether the clock can be trusted to delete records for their age. Everything that does so must ask.
func (c *Core) MayExpire(ctx context.Context) (bool, error) {
	record, err := c.ClockRecord(ctx)
	if err != nil {
		return false, err
	}
	return record.AllowsExpiry(c.Now()), nil
}

// IfMayExpire returns a function that calls f, which deletes records for their age, if MayExpire allows that.
func (c *Core) IfMayExpire(f func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		allowed, err := c.MayExpire(ctx)
		if !allowed {
			return err
		}
		return f(ctx)
	}
}
