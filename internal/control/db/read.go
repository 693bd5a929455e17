package db

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/safego"
)

const (
	// readTimeout is how long a read waits for a reader, and for a connected but unresponsive database.
	// Nothing else would end the wait.
	readTimeout = 10 * time.Second
	// MaxReadTime is how long a read may hold its reader.
	MaxReadTime = 30 * time.Second

	// sqliteReaders is the number of connections with which anything may read from SQLite.
	sqliteReaders = 4
	// ReservedReaders is the number of further connections, on both engines, that need WithPriority.
	ReservedReaders = 1
)

type priorityKey struct{}

// WithPriority returns a context whose reads may also use the reserved reader. It is for logins, key
// checks and readiness, which must work while all other readers are busy. Such reads must be short.
func WithPriority(ctx context.Context) context.Context {
	return context.WithValue(ctx, priorityKey{}, true)
}

// acquireReader waits for a free reader, until ctx ends or the time is reached.
func (d *DB) acquireReader(ctx context.Context, until time.Time) (release func(), err error) {
	var reserved chan struct{}
	if ctx.Value(priorityKey{}) != nil {
		reserved = d.reservedReaders
	}
	late := time.NewTimer(time.Until(until))
	defer late.Stop()
	select {
	case d.readers <- struct{}{}:
		return func() { <-d.readers }, nil
	case reserved <- struct{}{}:
		return func() { <-reserved }, nil
	case <-late.C:
		return nil, context.DeadlineExceeded
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// withReader calls use with a reader. Every read passes through it. use must return its connection
// when its context ends, which it does with the caller's or after limit, unless that is 0. The
// reader is free again at that moment, even if use is still computing. The database should have
// responded by respondBy.
func (d *DB) withReader(caller context.Context, name string, limit time.Duration, use func(ctx context.Context, respondBy time.Time) error) error {
	respondBy := time.Now().Add(readTimeout)
	release, err := d.acquireReader(caller, respondBy)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(caller)
	defer cancel(nil)
	defer runOnceAtEnd(ctx, release)()
	if limit > 0 {
		defer safego.After(limit, func() { cancel(errHeldTooLong) }).Stop()
	}
	err = use(ctx, respondBy)
	if err != nil && context.Cause(ctx) == errHeldTooLong {
		d.log.Warn("stopped a read of the database that took too long", "operation", name, "limit", limit)
		return api.Problemf(api.CodeUnavailable, "%s took over %s and was stopped; nothing was changed: try again, or ask for less", name, limit)
	}
	return err
}

var errHeldTooLong = errors.New("the read has held its reader for too long")

// runOnceAtEnd calls f when ctx ends or end is called, whichever is first. end waits for f.
func runOnceAtEnd(ctx context.Context, f func()) (end func()) {
	once := sync.OnceFunc(f)
	stop := safego.OnDone(ctx, once)
	return func() {
		stop()
		once()
	}
}

// Read runs f without a transaction. It is for a single statement: a commit can fall
// between two, so use Snapshot for more. f should only copy rows; see Snapshot.
func (d *DB) Read(caller context.Context, name string, f func(*ReadTx) error) error {
	err := d.withReader(caller, name, d.maxReadTime, func(ctx context.Context, respondBy time.Time) error {
		if d.engine.isShared() { // SQLite runs in this process, where a slow read is making progress
			var cancel context.CancelFunc
			ctx, cancel = context.WithDeadline(ctx, respondBy)
			defer cancel()
		}
		r := &ReadTx{ctx: ctx, rows: func(q *Query, args []any) (*sql.Rows, error) {
			if d.engine.isShared() { // see preparedRead
				return d.readPool.QueryContext(ctx, q.Text, args...)
			}
			st, err := d.preparedRead(ctx, q)
			if err != nil {
				return nil, err
			}
			return st.QueryContext(ctx, args...)
		}}
		return d.retryRead(ctx, func() error { return f(r) })
	})
	return d.publicReadError(caller, name, err)
}

// Snapshot runs f on a consistent snapshot of the database. Readers are few, so f should only copy rows,
// and leave computing to its caller. The snapshot ends with ctx or after MaxReadTime, and then fails.
func (d *DB) Snapshot(ctx context.Context, name string, f func(*ReadTx) error) error {
	return d.snapshot(ctx, name, d.maxReadTime, f)
}

// LongSnapshot is Snapshot without a time limit, for the planner and the status. Each makes one such read at a
// time, and would never finish one on an overloaded replica if that had a limit.
func (d *DB) LongSnapshot(ctx context.Context, name string, f func(*ReadTx) error) error {
	return d.snapshot(ctx, name, 0, f)
}

func (d *DB) snapshot(caller context.Context, name string, limit time.Duration, f func(*ReadTx) error) error {
	err := d.retryRead(caller, func() error {
		return d.withReader(caller, name, limit, func(ctx context.Context, respondBy time.Time) error {
			return d.runSnapshot(ctx, respondBy, f)
		})
	})
	return d.publicReadError(caller, name, err)
}

func (d *DB) runSnapshot(ctx context.Context, respondBy time.Time, f func(*ReadTx) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := safego.After(time.Until(respondBy), cancel)
	tx, err := d.readPool.BeginTx(statementContext(ctx, d.engine), &sql.TxOptions{Isolation: sql.LevelRepeatableRead, ReadOnly: true})
	if err == nil {
		defer runOnceAtEnd(ctx, func() { tx.Rollback() })()
	}
	if !silence.Stop() {
		return context.DeadlineExceeded
	}
	if err != nil {
		return err
	}
	bound := map[*Query]*sql.Stmt{}
	var unprepared []*Query
	if err := f(&ReadTx{ctx: ctx, rows: func(q *Query, args []any) (*sql.Rows, error) {
		if d.engine.isShared() { // see preparedRead
			return tx.QueryContext(ctx, q.Text, args...)
		}
		if bound[q] == nil {
			if st, ok := d.readStmts.Load(q); ok {
				bound[q] = tx.Stmt(st.(*sql.Stmt))
			} else if st, err := tx.Prepare(d.engine.rewritePlaceholders(q.Text)); err != nil {
				return nil, err
			} else {
				bound[q], unprepared = st, append(unprepared, q)
			}
		}
		return bound[q].QueryContext(ctx, args...)
	}}); err != nil {
		return err
	}
	if err := tx.Commit(); err != nil {
		return err
	}
	// Preparing takes a connection from the pool, so it could deadlock during the snapshot.
	for _, q := range unprepared {
		d.preparedRead(ctx, q) // after an error, the next snapshot tries again
	}
	return nil
}
