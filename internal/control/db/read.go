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
	// readTimeout is how long a read waits for a free connection (a "reader"), and for a database that
	// is connected but does not respond. Nothing else would end those waits.
	readTimeout = 10 * time.Second
	// MaxReadTime is how long a read may hold its connection.
	MaxReadTime = 30 * time.Second

	// sqliteReaders is the number of SQLite connections that any read may use.
	sqliteReaders = 4
	// ReservedReaders is the number of further connections, on both engines, that only reads with
	// WithPriority may use.
	ReservedReaders = 1
)

type priorityKey struct{}

// WithPriority returns a context whose reads may also use a connection that is reserved for them. It is
// for logins, checks of API keys and readiness probes, which must work while all other read
// connections are busy. Such reads must be short.
func WithPriority(ctx context.Context) context.Context {
	return context.WithValue(ctx, priorityKey{}, true)
}

// acquireReader waits for the right to use a read connection. It fails when ctx ends or the deadline
// passes.
func (d *DB) acquireReader(ctx context.Context, deadline time.Time) (release func(), err error) {
	var reserved chan struct{} // stays nil without WithPriority, which disables its case below
	if ctx.Value(priorityKey{}) != nil {
		reserved = d.reservedReaders
	}
	late := time.NewTimer(time.Until(deadline))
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

// withReader reserves a read connection and calls the callback use. Every read goes through withReader.
//
// The callback's context ends with the caller's context or, if limit is not 0, after that duration. At
// that moment the reservation ends, even if the callback is still running, so the callback must give
// up its connection then. respondBy is the time by which the database should have responded.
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

// runOnceAtEnd calls f once: when ctx ends or when the returned function is called, whichever is first.
// The returned function blocks until f has returned.
func runOnceAtEnd(ctx context.Context, f func()) (end func()) {
	once := sync.OnceFunc(f)
	stop := safego.OnDone(ctx, once)
	return func() {
		stop()
		once()
	}
}

// Read runs f without a transaction. It is meant for a single statement, because a commit can fall
// between two statements; use Snapshot for more. There are few read connections, so f should only
// copy rows, and leave computing to its caller.
func (d *DB) Read(caller context.Context, name string, f func(*ReadTx) error) error {
	err := d.withReader(caller, name, d.maxReadTime, func(ctx context.Context, respondBy time.Time) error {
		// Only PostgreSQL gets a deadline. SQLite runs in this process, so a slow read is making
		// progress.
		if d.engine.isShared() {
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

// Snapshot runs f on a consistent snapshot of the database. There are few read connections, so f
// should only copy rows, and leave computing to its caller. Snapshot fails when ctx ends or after
// MaxReadTime.
func (d *DB) Snapshot(ctx context.Context, name string, f func(*ReadTx) error) error {
	return d.snapshot(ctx, name, d.maxReadTime, f)
}

// LongSnapshot is Snapshot without a time limit, for the planner and the fleet status. Each of them
// makes one such read at a time, and with a limit that read might never finish on an overloaded
// replica.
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

// runSnapshot runs f in a read-only transaction. It fails if the transaction has not begun by
// respondBy, and rolls the transaction back as soon as ctx ends.
func (d *DB) runSnapshot(ctx context.Context, respondBy time.Time, f func(*ReadTx) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// Cancel ctx if BeginTx has not returned by respondBy. Stop returns false if this timer has fired.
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

	// On SQLite, use the pool's prepared statements. A query that the pool has not prepared yet is
	// prepared for this transaction only.
	bound := map[*Query]*sql.Stmt{}
	var unprepared []*Query
	queryRows := func(q *Query, args []any) (*sql.Rows, error) {
		if d.engine.isShared() { // see preparedRead
			return tx.QueryContext(ctx, q.Text, args...)
		}
		if bound[q] == nil {
			if st, ok := d.readStmts.Load(q); ok {
				bound[q] = tx.Stmt(st.(*sql.Stmt))
			} else {
				st, err := tx.Prepare(d.engine.rewritePlaceholders(q.Text))
				if err != nil {
					return nil, err
				}
				bound[q] = st
				unprepared = append(unprepared, q)
			}
		}
		return bound[q].QueryContext(ctx, args...)
	}
	if err := f(&ReadTx{ctx: ctx, rows: queryRows}); err != nil {
		return err
	}
	if err := tx.Commit(); err != nil {
		return err
	}
	// Prepare the new queries for later snapshots. That takes another connection from the pool, so
	// doing it during the transaction could deadlock.
	for _, q := range unprepared {
		d.preparedRead(ctx, q) // after an error, the next snapshot tries again
	}
	return nil
}
