package store

import (
	"context"
	"database/sql"
	"database/sql/driver"
)

// A conn is a connection that only the lane uses. It prepares each statement
// once.
type conn interface {
	// do runs a statement that has neither arguments nor rows.
	do(ctx context.Context, text string) error
	exec(ctx context.Context, q *query, args []any) (changed int64, err error)
	rows(ctx context.Context, q *query, args []any) (cursor, error)
	// close closes the connection itself, whatever is under way on it: the
	// database rolls back what was open.
	close()
}

// A cursor walks along rows, as *sql.Rows does.
type cursor interface {
	Next() bool
	Scan(into ...any) error
	Err() error
	Close() error
}

// A pooled conn is on loan from a pool of database/sql.
type pooled struct {
	loan  *sql.Conn
	stmts map[*query]*sql.Stmt
}

func (p *pooled) do(ctx context.Context, text string) error {
	_, err := p.loan.ExecContext(ctx, text)
	return err
}

func (p *pooled) prepare(ctx context.Context, q *query) (*sql.Stmt, error) {
	if st := p.stmts[q]; st != nil {
		return st, nil
	}
	st, err := p.loan.PrepareContext(ctx, q.text)
	if err == nil {
		p.stmts[q] = st
	}
	return st, err
}

func (p *pooled) exec(ctx context.Context, q *query, args []any) (int64, error) {
	st, err := p.prepare(ctx, q)
	if err != nil {
		return 0, err
	}
	r, err := st.ExecContext(ctx, args...)
	if err != nil {
		return 0, err
	}
	return r.RowsAffected()
}

func (p *pooled) rows(ctx context.Context, q *query, args []any) (cursor, error) {
	st, err := p.prepare(ctx, q)
	if err != nil {
		return nil, err
	}
	return st.QueryContext(ctx, args...)
}

func (p *pooled) close() {
	p.loan.Raw(func(any) error { return driver.ErrBadConn })
	p.loan.Close()
}
