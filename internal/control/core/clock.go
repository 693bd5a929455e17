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

// A Clock is the source of every stored time and deadline. It ignores jumps of the system clock.
// Setting the system clock therefore neither expires nor prolongs anything.
type Clock struct {
	Now func() time.Time
	// Checked is set if the clock is compared with the time recorded in the database, and can thus be
	// found implausible. A simulated clock is unchecked and may jump freely, unless its simulation sets
	// this field and runs the check itself.
	Checked    bool
	steady     *steady.Clock // nil if the clock is simulated
	loggedStep time.Duration
}

// NewClock returns a clock that gets its time from the function simulated. If that function is nil,
// the clock starts at the system clock's time and then ignores its jumps. The function system reads
// the system clock, and defaults to time.Now.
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

// Step returns Offset rounded for display, or 0 if the offset is too small to report.
func (c *Clock) Step() time.Duration {
	now := c.Now()
	return api.ClockSkew(now.Add(c.Offset()), now)
}

// Latest returns the later of the control plane's time and the system's time. After the system clock
// was set, either of the two may be the correct time.
func (c *Clock) Latest() time.Time { return c.Now().Add(max(c.Offset(), 0)) }

// SetClockFloor lets musterd recover from having started while the system time was too early, as happens
// on a server that boots without knowing the time and starts musterd before NTP has set it.
//
// musterd keeps its own time in c.Clock, which starts at the system time and normally does not follow
// when the system time jumps. SetClockFloor gives c.Clock a floor: a time that has certainly passed,
// according to the database. If c.Clock is behind the floor, it does follow once the system time is set
// to the floor or later.
func (c *Core) SetClockFloor(ctx context.Context) error {
	if c.Clock.Simulated() {
		return nil
	}
	// If the database has no recorded time yet, record the time of the newest audit entry.
	if err := c.StartClockRecord(ctx, c.Now()); err != nil {
		return err
	}
	record, err := c.ClockRecord(ctx)
	if err != nil {
		return err
	}
	floor := pki.EarliestTime
	// The recorded time may come from another replica, whose clock can be up to MaxSkew ahead.
	if at := record.SeenAt.Add(-clock.MaxSkew); at.After(floor) {
		floor = at
	}
	c.Clock.steady.SetFloor(floor)
	if clock.IsFuture(record.SeenAt, c.Now()) {
		c.SetPassedTime(record.SeenAt) // CredentialTime then does not rely on the clock that is behind
	}
	if c.Now().Before(floor) {
		c.Log.Warn("the system clock reads a time that has already passed; musterd will follow it once it is corrected",
			"system_clock", c.Now().UTC(), "passed", floor.UTC())
	}
	return nil
}

// LogClockStep logs a message if the system clock's offset has changed since the last call. It is not
// safe for concurrent use.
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
	c.Presence.Changes.Add(1) // invalidates the cached status, which shows the offset
}

// ClockRecord returns the record in which the replicas share their readings of the time. It returns
// the zero record unless the clock is Checked.
func (c *Core) ClockRecord(ctx context.Context) (clock.Record, error) {
	if !c.Clock.Checked {
		return clock.Record{}, nil
	}
	return db.Load(ctx, c.Read, "reading the recorded time", func(r *db.ReadTx) (clock.Record, error) { return store.FindClockRecord(r) })
}

// ClockDoubt returns why the clock of this replica, or of another, is implausible. It returns the
// zero Doubt if no clock is in doubt.
func (c *Core) ClockDoubt(ctx context.Context) (clock.Doubt, error) {
	record, err := c.ClockRecord(ctx)
	return record.DoubtAt(c.Now()), err
}

// MayExpire reports whether the clock is trustworthy enough to delete records because of their age.
// All code that deletes records for their age must call it first.
func (c *Core) MayExpire(ctx context.Context) (bool, error) {
	record, err := c.ClockRecord(ctx)
	if err != nil {
		return false, err
	}
	return record.AllowsExpiry(c.Now()), nil
}

// IfMayExpire wraps f, which deletes old records, so that f runs only when MayExpire allows it.
func (c *Core) IfMayExpire(f func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		allowed, err := c.MayExpire(ctx)
		if !allowed {
			return err
		}
		return f(ctx)
	}
}
