package db

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"slices"
)

// A conn is a connection reserved for writing. It prepares each statement once.
type conn struct {
	engine engine
	sql    *sql.Conn
	stmts  map[*Query]*sql.Stmt
}

func newConn(ctx context.Context, e engine, pool *sql.DB) (*conn, error) {
	c, err := pool.Conn(ctx)
	if err != nil {
		return nil, err
	}
	return &conn{engine: e, sql: c, stmts: map[*Query]*sql.Stmt{}}, nil
}

// statementContext returns the context for a statement of the writer, or for the start of a
// transaction. On SQLite that context is never canceled: SQLite waits only for locks, its busy timeout
// bounds that wait, and watching for cancellation would cost a goroutine per statement.
func statementContext(ctx context.Context, e engine) context.Context {
	if e.isShared() {
		return ctx
	}
	return context.Background()
}

// execSimple runs a statement that takes no arguments and returns no rows.
func (c *conn) execSimple(ctx context.Context, text string) error {
	_, err := c.sql.ExecContext(statementContext(ctx, c.engine), text)
	return err
}

func (c *conn) prepare(ctx context.Context, q *Query) (*sql.Stmt, error) {
	if st := c.stmts[q]; st != nil {
		return st, nil
	}
	st, err := c.sql.PrepareContext(ctx, c.engine.rewritePlaceholders(q.Text))
	if err != nil {
		return nil, err
	}
	c.stmts[q] = st
	return st, nil
}

func (c *conn) exec(ctx context.Context, q *Query, args []any) (changed int64, err error) {
	ctx = statementContext(ctx, c.engine)
	st, err := c.prepare(ctx, q)
	if err != nil {
		return 0, err
	}
	// Shrink SQLite's page cache while a statement writes a huge value, so that the value's pages do
	// not stay in memory; see smallCache. SQLite is the engine that is not shared.
	if !c.engine.isShared() && slices.ContainsFunc(args, isHugeValue) {
		if err := c.execSimple(ctx, "PRAGMA "+smallCache); err != nil {
			return 0, err
		}
		defer func() { err = cmp.Or(err, c.execSimple(ctx, "PRAGMA "+writerCache)) }()
	}
	r, err := st.ExecContext(ctx, args...)
	if err != nil {
		return 0, err
	}
	return r.RowsAffected()
}

func isHugeValue(arg any) bool {
	text, _ := arg.(string)
	return len(text) > hugeValue
}

func (c *conn) queryRows(ctx context.Context, q *Query, args []any) (*sql.Rows, error) {
	ctx = statementContext(ctx, c.engine)
	st, err := c.prepare(ctx, q)
	if err != nil {
		return nil, err
	}
	return st.QueryContext(ctx, args...)
}

// close discards the connection instead of returning it to the pool, so the
// database rolls back any open transaction.
func (c *conn) close() {
	// SQLite keeps the write lock until the last prepared statement is closed. PostgreSQL drops the
	// statements with the connection, and closing each could hang if the server is unresponsive.
	if !c.engine.isShared() {
		for _, st := range c.stmts {
			st.Close()
		}
	}
	// Returning ErrBadConn makes database/sql close the underlying connection.
	c.sql.Raw(func(any) error { return driver.ErrBadConn })
	c.sql.Close()
}
