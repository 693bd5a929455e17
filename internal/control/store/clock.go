package store

import (
	"context"
	"encoding/json"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/domain/clock"
)

var (
	getClockQuery   = db.Define("clock/get", `SELECT document FROM clock WHERE id = 1`)
	putClockQuery   = db.Define("clock/put", `INSERT INTO clock (id, document) VALUES (1, $1) ON CONFLICT (id) DO UPDATE SET document = $1`)
	newestTimeQuery = db.Define("clock/newest-entry", `SELECT at FROM audit WHERE seq = (SELECT seq FROM audit_head WHERE id = 1)`)
)

// FindClockRecord returns the stored record against which each replica checks its clock. It holds the
// last time that a trusted clock showed.
func FindClockRecord(from db.Querier) (r clock.Record, err error) {
	document := "{}"
	if _, err := from.Get(getClockQuery, nil, &document); err != nil {
		return r, err
	}
	err = json.Unmarshal([]byte(document), &r)
	if r.SeenAt.Before(pki.EarliestTime) { // the installation began before its clock was set
		r.SeenAt = time.Time{}
	}
	return r, err
}

// StartClockRecord creates the clock record with the time of the newest audit entry, unless the record
// exists.
func (s *Store) StartClockRecord(ctx context.Context, now time.Time) error {
	exists, err := db.Load(ctx, s.Read, "reading the recorded time", func(r *db.ReadTx) (bool, error) {
		return r.Get(getClockQuery, nil, new(string))
	})
	if err != nil {
		return err
	}
	if exists {
		return nil // without a write, so that musterd starts on a full disk
	}
	return s.Write(ctx, "recording the time", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		at := now.UTC().Truncate(time.Microsecond)
		if _, err := t.Get(newestTimeQuery, nil, &at); err != nil {
			return err
		}
		return t.PutClockRecord(clock.Record{SeenAt: at})
	})
}

// PutClockRecord stores r.
func (t *Tx) PutClockRecord(r clock.Record) error {
	document, err := json.Marshal(r)
	if err != nil {
		return err
	}
	_, err = t.Exec(putClockQuery, string(document))
	return err
}

// A passedTime holds a time that is known to be in the past (at), and the local clock's reading when
// this process found that out (learned).
type passedTime struct{ at, learned time.Time }

// SetPassedTime notes that the given time is known to be in the past, although the local clock shows
// an earlier time; see CredentialTime. The zero time clears the note.
func (s *Store) SetPassedTime(at time.Time) {
	if at.IsZero() {
		s.passed.Store(nil)
		return
	}
	s.passed.Store(&passedTime{at: at, learned: time.Now()})
}

// CredentialTime returns the time by which sessions, API keys and enrollment tokens are dated and
// expire. Normally that is the argument now. If the clock is behind a time that is known to have passed
// (see SetPassedTime), the result is that known time plus the time elapsed since it was set. A clock
// that jumps back thus never makes an expired credential valid again, and an admin can still sign in.
func (s *Store) CredentialTime(now time.Time) time.Time {
	passed := s.passed.Load()
	if passed == nil {
		return now
	}
	if recorded := passed.at.Add(time.Since(passed.learned)); recorded.After(now) {
		return recorded
	}
	return now
}
