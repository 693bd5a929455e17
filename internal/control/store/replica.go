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

// RenewLease extends a WorkLease that ends at *until, and reports false if it was lost. q sets
// the lease of row $1 to $2 if it is $3.
func (s *Store) RenewLease(ctx context.Context, now time.Time, q *db.Query, row string, until *int64) (held bool, err error) {
	next := db.Micros(now.Add(WorkLease))
	err = s.Write(ctx, "renewing a lease", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		n, err := t.Exec(q, row, next, *until)
		held = n == 1
		return err
	})
	if err == nil && held {
		*until = next
	}
	return held, err
}
