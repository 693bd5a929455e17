package db

import (
	"context"
	"database/sql"
	"io/fs"
	"slices"

	"github.com/pressly/goose/v3"
)

// InjectFault makes d call f, with the connection used for writing, before every statement of a write
// and after every commit. An error from f simulates a crash at that point. Pass nil to remove f.
// InjectFault is for tests, and must not be called while a write is in progress.
func (d *DB) InjectFault(f func(c *sql.Conn, point string) error) { d.fault = f }

// ReadPool returns the connection pool used for reads. It is for tests.
func (d *DB) ReadPool() *sql.DB { return d.readPool }

// SQL returns the text of q with the placeholder syntax of d's engine, SQLite or PostgreSQL. It is
// for tests.
func (d *DB) SQL(q *Query) string { return d.engine.rewritePlaceholders(q.Text) }

// DataSource returns the name with which database/sql opens another connection
// to this database, using the driver "pgx" or "sqlite". It is for tests.
func (d *DB) DataSource() string {
	if p, ok := d.engine.(*postgres); ok {
		return p.pool.Config().ConnString()
	}
	return d.engine.(*sqlite).uri
}

// QueuedWrites returns the number of transactions waiting for the writer. It is
// for tests.
func (d *DB) QueuedWrites() int { return len(d.writer.jobs) }

// IsUniqueViolation reports whether err comes from a uniqueness constraint. It
// is for tests.
func (d *DB) IsUniqueViolation(err error) bool { return d.engine.classifyError(err) == uniqueViolation }

// Queries returns every SQL statement that any package in this program has defined. It is for tests.
func Queries() []*Query { return slices.Clone(queries) }

// WritesUnknownRows reports whether q writes a table that the in-memory caches of the fleet depend on,
// and its SQL does not reveal which rows it changes. After such a write, those caches must read every
// node again. It is for tests.
func WritesUnknownRows(q *Query) bool {
	e := findEffect(q.Text)
	return e.table != "" && e.column == ""
}

// UseMigrations replaces Migrations until restore is called. It is for tests, and no database
// may be in use while UseMigrations or restore runs.
func UseMigrations(files fs.FS) (restore func()) {
	previous := Migrations
	Migrations = files
	knownMigrations = listMigrations()
	return func() { UseMigrations(previous) }
}

// WithMigrator opens the database at url without migrating it, calls f, and
// closes it. It is for tests.
func WithMigrator(ctx context.Context, url string, f func(*goose.Provider, *sql.DB)) error {
	d, err := openPools(ctx, url, nil)
	if err != nil {
		return err
	}
	defer d.closePools()
	p, err := newMigrator(d.writePool, d.engine)
	if err != nil {
		return err
	}
	f(p, d.writePool)
	return nil
}
