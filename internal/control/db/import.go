package db

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// importMarker names a table that exists only while a restore is running. No replica starts while it
// exists, because the data is incomplete.
const importMarker = "restore_in_progress"

// ErrIncompleteRestore is returned for a database whose restore has not finished.
var ErrIncompleteRestore = errors.New("a restore into this database is running or was interrupted; " +
	"if it was interrupted, empty the state directory and the database, and run musterd restore again")

// maxImportParameters limits the parameters of one INSERT, because the SQLite driver takes quadratic
// time to bind them.
const maxImportParameters = 400

// CheckEmpty returns an error unless the database at url has no tables. It creates nothing.
func CheckEmpty(ctx context.Context, url string) error {
	if IsMissingFile(url) {
		return nil
	}
	d, err := openPools(ctx, url, nil)
	if err != nil {
		return err
	}
	defer d.closePools()
	return d.checkEmpty(ctx)
}

func (d *DB) checkEmpty(ctx context.Context) error {
	tables, err := d.listTables(ctx, d.readPool)
	if err != nil {
		return err
	}
	if slices.Contains(tables, importMarker) {
		return ErrIncompleteRestore
	}
	if len(tables) > 0 {
		return fmt.Errorf("the database is not empty: it has the table %s; restore into a new database", tables[0])
	}
	return nil
}

// Import fills the empty database at url from a backup. It creates the schema by running the given
// migrations, and then calls the function load, which must pass all rows to its callback. Import skips
// the rows of tables that the migrations do not create, and returns the names of those tables. Open
// refuses the database until FinishImport is called.
func Import(ctx context.Context, url string, migrations []int64, load func(insert func(Chunk) error) error) (skipped []string, err error) {
	d, err := openPools(ctx, url, nil)
	if err != nil {
		return nil, err
	}
	defer d.closePools()
	if err := d.checkEmpty(ctx); err != nil {
		return nil, err
	}
	if _, err := d.writePool.ExecContext(ctx, "CREATE TABLE "+importMarker+" (id bigint)"); err != nil {
		return nil, err
	}
	p, err := newMigrator(d.writePool, d.engine)
	if err != nil {
		return nil, err
	}
	for _, v := range migrations {
		if _, err := p.ApplyVersion(ctx, v, true); err != nil {
			return nil, fmt.Errorf("creating schema version %d: %w", v, err)
		}
	}
	err = d.withoutForeignKeys(ctx, func(tx *sql.Tx) error {
		tables, err := d.listTables(ctx, tx)
		if err != nil {
			return err
		}
		tables = dataTables(tables)
		for _, table := range tables { // remove the few rows that the migrations have inserted
			if _, err := tx.ExecContext(ctx, "DELETE FROM "+quoteName(table)); err != nil {
				return err
			}
		}
		return load(func(c Chunk) error {
			if !slices.Contains(tables, c.Table) {
				skipped = append(skipped, c.Table)
			} else if err := d.insertChunk(ctx, tx, c); err != nil {
				return fmt.Errorf("table %s: %w", c.Table, err)
			}
			return nil
		})
	})
	return slices.Compact(skipped), err
}

// FinishImport lets other processes open the database at url.
func FinishImport(ctx context.Context, url string) error {
	d, err := openPools(ctx, url, nil)
	if err != nil {
		return err
	}
	_, err = d.writePool.ExecContext(ctx, "DROP TABLE "+importMarker)
	return errors.Join(err, d.closePools())
}

// withoutForeignKeys runs f in a transaction that checks foreign keys only at its end, so
// that rows may come in any order.
func (d *DB) withoutForeignKeys(ctx context.Context, f func(*sql.Tx) error) error {
	c, err := d.writePool.Conn(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	run := withoutPostgresForeignKeys
	if !d.Shared() { // SQLite, which ignores this pragma inside a transaction
		run = checkSQLiteForeignKeysAfter
		if _, err := c.ExecContext(ctx, "PRAGMA foreign_keys = OFF"); err != nil {
			return err
		}
	}
	tx, err := c.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := d.allowLongTransaction(ctx, tx); err != nil {
		return err
	}
	if err := run(ctx, tx, f); err != nil {
		return err
	}
	return tx.Commit()
}

func checkSQLiteForeignKeysAfter(ctx context.Context, tx *sql.Tx, f func(*sql.Tx) error) error {
	if err := f(tx); err != nil {
		return err
	}
	broken, err := queryColumn[string](ctx, tx, `SELECT "table" || ' refers to a missing row of ' || parent FROM pragma_foreign_key_check LIMIT 1`)
	if err != nil {
		return err
	}
	if len(broken) > 0 {
		return fmt.Errorf("a row of %s", broken[0])
	}
	return nil
}

// withoutPostgresForeignKeys drops all foreign keys, calls f, and adds the keys again, which checks
// them. Only a superuser could disable the keys instead.
func withoutPostgresForeignKeys(ctx context.Context, tx *sql.Tx, f func(*sql.Tx) error) error {
	const foreignKeys = ` FROM pg_constraint JOIN pg_namespace n ON n.oid = connamespace WHERE contype = 'f' AND nspname = current_schema()`
	drop, err := queryColumn[string](ctx, tx,
		`SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname)`+foreignKeys)
	if err != nil {
		return err
	}
	add, err := queryColumn[string](ctx, tx,
		`SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname, pg_get_constraintdef(pg_constraint.oid))`+foreignKeys)
	if err != nil {
		return err
	}
	if _, err := tx.ExecContext(ctx, strings.Join(drop, ";")); err != nil {
		return err
	}
	if err := f(tx); err != nil {
		return err
	}
	_, err = tx.ExecContext(ctx, strings.Join(append(add, "ANALYZE"), ";"))
	return err
}

func (d *DB) insertChunk(ctx context.Context, tx *sql.Tx, c Chunk) error {
	names := make([]string, len(c.Columns))
	for i, name := range c.Columns {
		names[i] = quoteName(name)
	}
	insert := "INSERT INTO " + quoteName(c.Table) + " (" + strings.Join(names, ", ") + ") VALUES "
	for rows := range slices.Chunk(c.Rows, max(1, maxImportParameters/len(names))) {
		values := d.engine.rewritePlaceholders(ValuesList(len(rows), len(names)))
		if _, err := tx.ExecContext(ctx, insert+values, slices.Concat(rows...)...); err != nil {
			return err
		}
	}
	return nil
}
