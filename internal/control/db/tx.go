package db

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"muster.internal/api"
)

// writeConn is the writer's connection, with its error state.
type writeConn struct {
	db       *DB
	conn     *conn
	seen     Position    // the newest audit position that this process had seen when the transaction began
	firstErr error       // first database error; once set, the transaction is lost
	timeout  *time.Timer // cancels the callers' queued writes (jobs) if they hang; nil before they begin

	written RowKeys                // the keys of the rows that the transaction has written in watchedTables
	effects map[*Query]writeEffect // the cached result of findEffect for each query
}

// recordError records the first database error and returns err.
func (c *writeConn) recordError(err error) error {
	if c.firstErr == nil {
		c.firstErr = err
	}
	return err
}

// beginStatement restarts the jobTimeout timer before a statement. It also lets a test simulate a
// crash at that point; see InjectFault.
func (c *writeConn) beginStatement(name string) error {
	if c.timeout != nil {
		c.timeout.Reset(c.db.jobTimeout)
	}
	if c.db.fault != nil && c.db.fault(c.conn.sql, name) != nil {
		return c.recordError(ErrInjectedCrash)
	}
	return nil
}

func (c *writeConn) execSimple(ctx context.Context, text string) error {
	if err := c.beginStatement(text); err != nil {
		return err
	}
	return c.recordError(c.conn.execSimple(ctx, text))
}

// storedArgs returns args as they are stored: a time becomes microseconds, and a nil *time.Time NULL.
//
// It also rejects, on both engines, strings that PostgreSQL cannot store as text. That
// is a safeguard: callers should validate their input and name the field.
func storedArgs(args []any) ([]any, error) {
	stored := slices.Clone(args)
	for i, arg := range args {
		switch arg := arg.(type) {
		case string:
			if !isStorableText(arg) {
				return nil, api.Problemf(api.CodeInvalid, "text contains a NUL or is not UTF-8: %.40q", arg)
			}
		case time.Time:
			stored[i] = Micros(arg)
		case *time.Time:
			stored[i] = nil
			if arg != nil {
				stored[i] = Micros(*arg)
			}
		}
	}
	return stored, nil
}

func isStorableText(s string) bool { return utf8.ValidString(s) && !strings.ContainsRune(s, 0) }

func (c *writeConn) exec(ctx context.Context, q *Query, args ...any) (int64, error) {
	args, err := storedArgs(args)
	if err != nil {
		return 0, err
	}
	if err := c.beginStatement(q.Name); err != nil {
		return 0, err
	}
	n, err := c.conn.exec(ctx, q, args)
	if n > 0 {
		c.noteWrite(q, args)
	}
	return n, c.recordError(err)
}

func (c *writeConn) queryRows(ctx context.Context, q *Query, args []any) (*sql.Rows, error) {
	args, err := storedArgs(args)
	if err != nil {
		return nil, err
	}
	if err := c.beginStatement(q.Name); err != nil {
		return nil, err
	}
	c.noteWrite(q, args) // a query can be a write with a RETURNING clause
	r, err := c.conn.queryRows(ctx, q, args)
	return r, c.recordError(err)
}

// Querier runs queries. Both write transactions and reads implement it.
type Querier interface {
	Get(q *Query, args []any, dest ...any) (found bool, err error)
	Each(q *Query, args []any, f func(scan Scan) error) error
}

// Tx is one caller's transaction. The writer may commit those of several callers together, in one
// database transaction.
type Tx struct {
	ctx          context.Context
	conn         *writeConn
	Now          time.Time
	Caller       api.Caller
	Cause        api.Cause // added to the detail of each audit entry
	auditHead    auditHead
	audited      []api.AuditEntry
	wrote        bool
	ChangedRows  int64 // the number of rows that Exec has changed so far
	LastSeenOnly bool  // only last-seen times or similar bookkeeping were written; see ChangeCount
	Essential    bool  // commit the transaction even on a full disk, whoever the caller is
}

// Exec runs a statement and returns the number of rows it changed.
func (t *Tx) Exec(q *Query, args ...any) (int64, error) {
	t.wrote = true
	n, err := t.conn.exec(t.ctx, q, args...)
	t.ChangedRows += n
	return n, err
}

// UpdateOne runs a conditional update of one row that this transaction has read. If no row
// matches, another process changed it and the transaction is retried.
func (t *Tx) UpdateOne(q *Query, args ...any) error {
	n, err := t.Exec(q, args...)
	if err != nil {
		return err
	}
	if n != 1 {
		return t.LostRace()
	}
	return nil
}

// LostRace aborts the transaction because another process changed a row that it
// had read. The transaction is retried.
func (t *Tx) LostRace() error { return t.conn.recordError(errLostRace) }

var errLostRace = errors.New("a row was modified concurrently after the transaction read it")

// Get scans the first row of q into dest and reports whether there was one.
func (t *Tx) Get(q *Query, args []any, dest ...any) (bool, error) {
	rows, err := t.conn.queryRows(t.ctx, q, args)
	if err != nil {
		return false, err
	}
	found, err := scanOne(rows, dest)
	return found, t.conn.recordError(err)
}

// Each calls f for every row of q. f must not run another statement.
func (t *Tx) Each(q *Query, args []any, f func(scan Scan) error) error {
	rows, err := t.conn.queryRows(t.ctx, q, args)
	if err != nil {
		return err
	}
	return t.conn.recordError(scanAll(context.Background(), rows, f))
}

// AsRead returns a ReadTx that sees what t has written.
func (t *Tx) AsRead() *ReadTx {
	return &ReadTx{ctx: t.ctx, rows: func(q *Query, args []any) (*sql.Rows, error) { return t.conn.queryRows(t.ctx, q, args) }}
}

// scanOne scans a single row and reports whether there was one.
func scanOne(rows *sql.Rows, dest []any) (bool, error) {
	defer rows.Close()
	if !rows.Next() {
		return false, rows.Err()
	}
	scanner := rowScanner{rows: rows}
	if err := scanner.scan(dest...); err != nil {
		return false, err
	}
	return true, rows.Close()
}

func scanAll(ctx context.Context, rows *sql.Rows, f func(scan Scan) error) error {
	defer rows.Close()
	scanner := rowScanner{rows: rows}
	scan := scanner.scan
	for rows.Next() {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := f(scan); err != nil {
			return err
		}
	}
	if err := rows.Err(); err != nil {
		return err
	}
	return rows.Close()
}

// ReadTx runs read-only queries, independently of the writer.
type ReadTx struct {
	ctx  context.Context
	rows func(*Query, []any) (*sql.Rows, error)
	read int
}

// RowsRead returns the number of rows that r has returned so far.
func (r *ReadTx) RowsRead() int { return r.read }

// Get scans the first row of q into dest and reports whether there was one.
func (r *ReadTx) Get(q *Query, args []any, dest ...any) (bool, error) {
	args, err := storedArgs(args)
	if err != nil {
		return false, err
	}
	if err := r.ctx.Err(); err != nil {
		return false, err
	}
	rows, err := r.rows(q, args)
	if err != nil {
		return false, err
	}
	found, err := scanOne(rows, dest)
	if found {
		r.read++
	}
	return found, err
}

// Each calls f for every row of q. f must not run another statement.
func (r *ReadTx) Each(q *Query, args []any, f func(scan Scan) error) error {
	args, err := storedArgs(args)
	if err != nil {
		return err
	}
	if err := r.ctx.Err(); err != nil {
		return err
	}
	rows, err := r.rows(q, args)
	if err != nil {
		return err
	}
	return scanAll(r.ctx, rows, func(scan Scan) error {
		r.read++
		return f(scan)
	})
}

// WriteHint runs one statement on a PostgreSQL database at once, without queueing for the writer or
// the write lock, and reports whether it changed a row. The write is not audited, and does not wake
// the goroutines that wait for changes. Use it only for a table whose sole purpose is to spare
// replicas duplicate work, and which no transaction uses.
func (d *DB) WriteHint(caller context.Context, name string, q *Query, args ...any) (changed bool, err error) {
	args, err = storedArgs(args)
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(caller, readTimeout)
	defer cancel()
	err = d.retryRead(ctx, func() error {
		result, err := d.writePool.ExecContext(ctx, q.Text, args...)
		if err != nil {
			return err
		}
		n, err := result.RowsAffected()
		changed = n > 0
		return err
	})
	return changed, d.publicReadError(caller, name, err)
}

// retryRead runs f and retries if the connection is dead. After a server restart, a
// pool may hold several dead connections.
func (d *DB) retryRead(ctx context.Context, f func() error) error {
	if err := d.checkUsable(); err != nil {
		return err
	}
	err := f()
	for range 3 {
		if err == nil {
			return nil
		}
		isOutOfTime := ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded)
		if isOutOfTime || d.engine.classifyError(err) != unavailable {
			return err
		}
		err = f()
	}
	return err
}

// publicReadError converts a read error for the caller. If the caller's context has ended, it
// returns the context's error.
func (d *DB) publicReadError(ctx context.Context, name string, err error) error {
	if err != nil && ctx.Err() != nil {
		return ctx.Err()
	}
	if errors.Is(err, context.DeadlineExceeded) { // the read timeout, not the caller's deadline
		err = errReadTimeout
	}
	return d.publicError(name, err)
}

var errReadTimeout = fmt.Errorf("no response within %s: %w", readTimeout, driver.ErrBadConn)

// preparedRead returns q as a prepared statement of the read pool. It is used only with SQLite. The
// PostgreSQL driver caches statements itself, and going through database/sql would prepare and
// deallocate the statement for every use.
func (d *DB) preparedRead(ctx context.Context, q *Query) (*sql.Stmt, error) {
	if st, ok := d.readStmts.Load(q); ok {
		return st.(*sql.Stmt), nil
	}
	st, err := d.readPool.PrepareContext(ctx, d.engine.rewritePlaceholders(q.Text))
	if err != nil {
		return nil, err
	}
	if old, loaded := d.readStmts.LoadOrStore(q, st); loaded {
		st.Close()
		return old.(*sql.Stmt), nil
	}
	return st, nil
}

// Load calls f within a read and returns f's result. The argument read is a DB's Read or Snapshot
// method, and the argument name describes the operation in errors.
func Load[T any](
	ctx context.Context, read func(context.Context, string, func(*ReadTx) error) error, name string, f func(*ReadTx) (T, error),
) (v T, err error) {
	err = read(ctx, name, func(r *ReadTx) (err error) {
		v, err = f(r)
		return err
	})
	return v, err
}
