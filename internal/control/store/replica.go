package store

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// WriteBookkeeping runs one statement that is not audited and wakes no reader of the change feed.
func (s *Store) WriteBookkeeping(ctx context.Context, name string, q *db.Query, args ...any) error {
	return s.Write(ctx, name, time.Time{}, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(q, args...)
		return err
	})
}

// RenewLease extends the lease on a row by WorkLease, and reports false if the lease was lost. *until
// is the lease's current end, in microseconds, and is updated. q must set the lease of row $1 to $2 if
// it is still $3.
func (s *Store) RenewLease(ctx context.Context, now time.Time, q *db.Query, row string, until *int64) (held bool, err error) {
	next := db.Micros(now.Add(WorkLease))
	err = s.Write(ctx, "renewing a lease", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		n, err := t.Exec(q, row, next, *until)
		held = n == 1
		return err
	})
	if err != nil {
		return held, err
	}
	if held {
		*until = next
	}
	return held, nil
}
