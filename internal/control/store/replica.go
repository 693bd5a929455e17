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

// RenewLease makes this replica's lease on a database row end WorkLease from now, and reports false if
// the lease was lost. leaseEnd points to the lease's current end, in Unix microseconds, and is updated.
// The statement q must set the end of the lease on row $1 to $2, provided that it is still $3.
func (s *Store) RenewLease(ctx context.Context, now time.Time, q *db.Query, row string, leaseEnd *int64) (held bool, err error) {
	next := db.Micros(now.Add(WorkLease))
	err = s.Write(ctx, "renewing a lease", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		n, err := t.Exec(q, row, next, *leaseEnd)
		held = n == 1
		return err
	})
	if err != nil {
		return held, err
	}
	if held {
		*leaseEnd = next
	}
	return held, nil
}
