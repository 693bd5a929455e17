package db

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/pressly/goose/v3"
)

// A Chunk holds rows of one table, in a form that suits both SQLite and PostgreSQL. Each value is
// nil, or a bool, int64, string or []byte.
type Chunk struct {
	Table   string
	Columns []string
	Rows    [][]any
}

// chunkBytes is the estimated size in memory at which an export ends one Chunk and begins the next.
const chunkBytes = 1 << 20

// An Export is a consistent snapshot of a database of any schema version.
type Export struct {
	*ReadTx
	// Migrations lists the migrations that the database has run, in ascending order.
	Migrations []int64

	tx       *sql.Tx
	tables   []string
	isSQLite bool
}

// ErrNoDatabase is returned for a database that musterd has never used.
var ErrNoDatabase = errors.New("there is no muster database")

// WithExport calls f with a snapshot of the database at url. It neither creates nor migrates
// the database, and does not delay writers.
func WithExport(ctx context.Context, url string, f func(*Export) error) error {
	if IsMissingFile(url) {
		return ErrNoDatabase
	}
	d, err := openPools(ctx, url, nil)
	if err != nil {
		return err
	}
	defer d.closePools()
	tx, err := d.readPool.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelRepeatableRead, ReadOnly: true})
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := d.allowLongTransaction(ctx, tx); err != nil {
		return err
	}
	e := &Export{tx: tx, isSQLite: !d.Shared(), ReadTx: &ReadTx{ctx: ctx, rows: func(q *Query, args []any) (*sql.Rows, error) {
		return tx.QueryContext(ctx, d.engine.rewritePlaceholders(q.Text), args...)
	}}}
	if e.tables, err = d.listTables(ctx, tx); err != nil {
		return err
	}
	if slices.Contains(e.tables, importMarker) {
		return ErrIncompleteRestore
	}
	if !slices.Contains(e.tables, goose.DefaultTablename) {
		return ErrNoDatabase
	}
	e.Migrations, err = appliedMigrations(ctx, tx)
	if err != nil {
		return err
	}
	return f(e)
}

// AuditArchives returns the records of the archives into which old audit entries were moved.
func (e *Export) AuditArchives() ([]Archive, error) {
	return Select[Archive](e, archivesAfterQuery, 0, math.MaxInt32)
}

// CheckIntegrity returns an error if a SQLite database is damaged. Reading every row does not show that,
// because a damaged page can yield wrong or repeated rows. PostgreSQL is not checked.
func (e *Export) CheckIntegrity() error {
	if !e.isSQLite {
		return nil
	}
	var finding string
	if err := e.tx.QueryRowContext(e.ctx, "PRAGMA integrity_check(1)").Scan(&finding); err != nil {
		return err
	}
	if finding != "ok" {
		return errors.New(strings.ReplaceAll(finding, "\n", " "))
	}
	return nil
}

// EachChunk calls f with the rows of every table.
func (e *Export) EachChunk(f func(Chunk) error) error {
	for _, table := range dataTables(e.tables) {
		if err := e.exportTable(table, f); err != nil {
			return fmt.Errorf("table %s: %w", table, err)
		}
	}
	return nil
}

// EachChunkOf calls f with the rows of one table, if this schema version has it.
func (e *Export) EachChunkOf(table string, f func(Chunk) error) error {
	if !slices.Contains(e.tables, table) {
		return nil
	}
	return e.exportTable(table, f)
}

// exportTable calls f with the rows of a table, in chunks of about chunkBytes.
func (e *Export) exportTable(table string, f func(Chunk) error) error {
	rows, err := e.tx.QueryContext(e.ctx, "SELECT * FROM "+quoteName(table))
	if err != nil {
		return err
	}
	defer rows.Close()
	columns, err := rows.ColumnTypes()
	if err != nil {
		return err
	}
	chunk := Chunk{Table: table}
	size := 0
	dest := make([]any, len(columns))
	for _, c := range columns {
		chunk.Columns = append(chunk.Columns, c.Name())
	}
	for rows.Next() {
		row := make([]any, len(columns))
		for i := range row {
			dest[i] = &row[i]
		}
		if err := rows.Scan(dest...); err != nil {
			return err
		}
		for i, c := range columns {
			if row[i], err = portableValue(row[i], c); err != nil {
				return err
			}
			size += valueSize(row[i])
		}
		chunk.Rows = append(chunk.Rows, row)
		if size >= chunkBytes {
			if err := f(chunk); err != nil {
				return err
			}
			chunk.Rows, size = nil, 0
		}
	}
	if err := rows.Err(); err != nil {
		return err
	}
	if len(chunk.Rows) == 0 {
		return nil
	}
	return f(chunk)
}

// portableValue converts v to the Go type that matches its column's declared type. That is needed
// because SQLite stores booleans as integers, and allows a value of any type in any column.
func portableValue(v any, column *sql.ColumnType) (any, error) {
	kind := strings.ToLower(column.DatabaseTypeName())
	switch v := v.(type) {
	case nil, bool:
		return v, nil
	case int64:
		if kind == "boolean" || kind == "bool" {
			return v != 0, nil
		}
		return v, nil
	case string:
		if kind == "bytea" {
			return []byte(v), nil
		}
		return v, nil
	case []byte:
		if kind == "text" {
			return string(v), nil
		}
		if v == nil { // an import would store a nil slice as NULL instead of as an empty value
			v = []byte{}
		}
		return v, nil
	}
	return nil, fmt.Errorf("column %s has the unsupported type %s; if the table is not muster's, move it to another schema", column.Name(), kind)
}

// valueSize estimates the memory that v takes.
func valueSize(v any) int {
	text, _ := v.(string)
	binary, _ := v.([]byte)
	const overhead = 32 // of the interface value and the string or slice header
	return overhead + len(text) + len(binary)
}

// allowLongTransaction lifts PostgreSQL's time limits, which suit requests but not a copy of
// the whole database.
func (d *DB) allowLongTransaction(ctx context.Context, tx *sql.Tx) error {
	if !d.Shared() { // SQLite
		return nil
	}
	_, err := tx.ExecContext(ctx, `SELECT set_config(name, '0', true) FROM pg_settings
WHERE name IN ('statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout', 'tcp_user_timeout')`)
	return err
}

type sqlQuerier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

// listTables returns the sorted names of all tables.
func (d *DB) listTables(ctx context.Context, from sqlQuerier) ([]string, error) {
	if d.Shared() { // PostgreSQL
		return queryColumn[string](ctx, from, `SELECT tablename::text FROM pg_tables WHERE schemaname = current_schema() ORDER BY tablename`)
	}
	return queryColumn[string](ctx, from, `SELECT name FROM sqlite_schema WHERE type = 'table' AND substr(name, 1, 7) <> 'sqlite_' ORDER BY name`)
}

// dataTables returns the given table names except for two that hold no fleet data: the table of applied
// migrations, and the table whose existence marks an unfinished restore.
func dataTables(tables []string) []string {
	return slices.DeleteFunc(slices.Clone(tables), func(name string) bool { return name == goose.DefaultTablename || name == importMarker })
}

// queryColumn returns the values that a query of one column selects.
func queryColumn[T any](ctx context.Context, from sqlQuerier, query string) (all []T, err error) {
	rows, err := from.QueryContext(ctx, query)
	if err != nil {
		return nil, err
	}
	err = scanAll(ctx, rows, func(scan Scan) error {
		all = append(all, *new(T))
		return scan(&all[len(all)-1])
	})
	return all, err
}

func quoteName(name string) string { return `"` + strings.ReplaceAll(name, `"`, `""`) + `"` }
