package recovery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// Audit actions for the clock.
const (
	actionClockDoubted = "clock_doubted"
	actionClockTrusted = "clock_trusted"
	actionConfirmClock = "confirm_clock"
)

const clockCheckInterval = 2 * time.Second

// CheckClock compares this replica's clock with the time recorded in the database and with the clocks of
// the connected nodes, and records whether the replica's clock is suspected to be wrong ("in doubt"). Once a
// clock that was ahead is plausible again, CheckClock corrects the future times that were stored while it
// was ahead.
func (s *Service) CheckClock(ctx context.Context) error {
	s.checkingClock.Lock()
	defer s.checkingClock.Unlock()
	record, err := s.ClockRecord(ctx)
	if err != nil {
		return err
	}
	observed, err := s.observeClock(ctx)
	if err != nil {
		return err
	}
	observed.SavedAt = s.clockSavedAt
	next := record.Next(observed)
	s.logDoubt(next.Doubt)
	if next != record {
		if err := s.saveObservation(ctx, observed); err != nil {
			return err
		}
		s.clockSavedAt = observed.Now
	}
	if next.Doubt.Exists() {
		return nil
	}
	if !next.MustRewind {
		// Another replica may have corrected the stored times, so go back to checking the expiry of
		// credentials against this replica's clock alone.
		s.SetPassedTime(time.Time{})
		return nil
	}
	return s.History.UnlessRecovering(ctx, func(ctx context.Context) error { return s.RewindTimes(ctx, s.Now()) })
}

// observeClock returns this replica's time, and whether the clocks of the connected nodes agree with it.
func (s *Service) observeClock(ctx context.Context) (clock.Observation, error) {
	o := clock.Observation{Now: s.Now().UTC(), Nodes: clock.Summarize(s.Presence.ClockSkews())}
	if s.Shared() {
		o.Replica = s.Self.ReplicaID
	}
	if o.Now.Before(pki.EarliestTime) {
		o.Nodes.Agree = false // nodes that agree with an impossible time have a wrong clock too
	}
	isStarting := o.Now.Sub(s.History.Opened()) < api.NodeSilence
	disagree := o.Nodes.Count > 0 && !o.Nodes.Agree
	if !isStarting && !disagree {
		return o, nil
	}
	total, err := s.delivery.CountNodes(ctx)
	if err != nil {
		return o, err
	}
	if isStarting && total > 0 && o.Nodes.Count <= total/2 {
		// The first nodes to connect after a start may not be representative, so wait for a majority.
		o.Nodes = clock.Nodes{Awaited: true}
	} else {
		o.Nodes = o.Nodes.Among(total) // ignores disagreeing nodes if they are too few
	}
	return o, nil
}

// logDoubt logs when this replica begins to suspect that its clock is wrong, when the cause of the suspicion
// changes, and when the suspicion ends.
func (s *Service) logDoubt(d clock.Doubt) {
	switch {
	case d.Cause == s.loggedDoubt:
	case d.Exists():
		s.Log.Warn("the clock is implausible: " + d.String() + "; " + clock.Advice)
	default:
		s.Log.Info("the clock is plausible again")
	}
	s.loggedDoubt = d.Cause
}

// saveObservation applies o to the clock's record in the database. It adds an audit entry if the clock
// becomes suspect, becomes suspect for another cause, or is trusted again.
func (s *Service) saveObservation(ctx context.Context, o clock.Observation) error {
	return s.Write(ctx, "recording the time", o.Now, api.SystemCaller, func(t *store.Tx) error {
		r, err := store.FindClockRecord(t) // read it again, because another replica may have changed it
		if err != nil {
			return err
		}
		next := r.Next(o)
		switch {
		case next.Doubt.Cause == r.Doubt.Cause:
			t.LastSeenOnly = true
		case next.Doubt.Exists():
			_, err = t.Audit(actionClockDoubted, "store", db.Detail{"reason": next.Doubt.String()})
		default:
			_, err = t.Audit(actionClockTrusted, "store", db.Detail{})
		}
		if err != nil {
			return err
		}
		return t.PutClockRecord(next)
	})
}

// ConfirmClock makes the control plane trust a clock that it suspected to be wrong, because an admin has
// stated that the time is right. It does nothing if the clock is already trusted.
func (op Operations) ConfirmClock(ctx context.Context, confirmed api.ConfirmClockRequest) error {
	o, err := op.observeClock(ctx)
	if err != nil {
		return err
	}
	if o.Now.Sub(confirmed.Time).Abs() > clock.MaxConfirmationAge {
		return api.Problemf(api.CodeConflict, "cannot confirm that it is %s UTC: the clock of the replica that answers reads %s UTC; "+
			"if that is right, run muster %s again", confirmed.Time.UTC().Format(time.DateTime), o.Now.Format(time.DateTime), clock.ConfirmCommand)
	}
	replicas, err := op.replicas.Replicas(ctx)
	if err != nil {
		return err
	}
	return op.Write(ctx, "confirming the clock", o.Now, op.by, func(t *store.Tx) error {
		r, err := store.FindClockRecord(t)
		if err != nil {
			return err
		}
		doubt := r.DoubtAt(o.Now)
		if !op.Clock.Checked || !doubt.Exists() {
			return nil
		}
		if err := doubt.CheckConfirmable(replicas); err != nil {
			return err
		}
		if _, err := t.Audit(actionConfirmClock, "store", db.Detail{"doubt": doubt.String(), "time": confirmed.Time.UTC()}); err != nil {
			return err
		}
		return t.PutClockRecord(r.Confirm(o))
	})
}
