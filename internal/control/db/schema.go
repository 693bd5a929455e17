package db

import (
	"context"
	"fmt"
	"io/fs"
	"slices"

	"github.com/pressly/goose/v3"

	"muster.internal/api"
)

// knownMigrations lists the versions of Migrations in ascending order.
var knownMigrations = listMigrations()

func listMigrations() (known []int64) {
	files, _ := fs.Glob(Migrations, "migrations/*.sql") // the pattern is valid
	for _, f := range files {
		v, err := goose.NumericComponent(f)
		if err != nil {
			panic(err) // the files are embedded
		}
		known = append(known, v)
	}
	return known
}

func appliedMigrations(ctx context.Context, from sqlQuerier) ([]int64, error) {
	return queryColumn[int64](ctx, from, "SELECT DISTINCT version_id FROM goose_db_version WHERE version_id > 0 ORDER BY 1")
}

// without returns the elements of the first slice that are not in the second.
func without(all, some []int64) []int64 {
	return slices.DeleteFunc(slices.Clone(all), func(v int64) bool { return slices.Contains(some, v) })
}

// CheckMigrations reports whether a database's applied migrations are exactly this program's. It returns an
// error if the schema is newer, or too old to be migrated.
func CheckMigrations(applied []int64) (current bool, err error) {
	known := knownMigrations
	if len(applied) > 0 && slices.Max(applied) < known[0] {
		return false, fmt.Errorf("the database has schema version %d, from a build before the first release; "+
			"this musterd cannot upgrade it, and has not changed it: keep using the musterd that wrote it, "+
			"or start a new installation with an empty state directory and database", slices.Max(applied))
	}
	if unknown := without(applied, known); len(unknown) > 0 {
		return false, fmt.Errorf("the database has schema version %d, but this musterd knows only versions up to %d; "+
			"use a newer musterd, or restore a backup from before the upgrade", slices.Max(unknown), slices.Max(known))
	}
	return slices.Equal(applied, known), nil
}

// An OlderSchemaError reports that a database lacks some of this program's migrations.
type OlderSchemaError struct {
	Version int64 // the database's newest migration
	Known   int64 // this program's newest migration
}

func (e *OlderSchemaError) Error() string {
	return fmt.Sprintf("the database has schema version %d, and this musterd needs version %d; nothing was changed: "+
		"run this command with the older musterd, or first start the new one as a server, which migrates the database", e.Version, e.Known)
}

// checkOpenable returns an error if the database must not be opened: if a restore is incomplete,
// unless mode is openImporting; if CheckMigrations refuses its schema; or if it needs a migration and
// mode is openCurrent.
func (d *DB) checkOpenable(ctx context.Context, mode openMode) error {
	tables, err := d.listTables(ctx, d.readPool)
	if err != nil {
		return err
	}
	if mode != openImporting && slices.Contains(tables, importMarker) {
		return ErrIncompleteRestore
	}
	if !slices.Contains(tables, goose.DefaultTablename) {
		return nil // the database is new
	}
	applied, err := appliedMigrations(ctx, d.readPool)
	if err != nil {
		return err
	}
	if len(applied) == 0 {
		return nil
	}
	current, err := CheckMigrations(applied)
	if err != nil {
		return err
	}
	if !current && mode == openCurrent {
		return &OlderSchemaError{Version: slices.Max(applied), Known: slices.Max(knownMigrations)}
	}
	return nil
}

// lastMigrationQuery selects the migration that was applied last. That is enough to notice a newer
// musterd: Open has applied every known migration, so any migration applied afterward is unknown.
var lastMigrationQuery = Define("schema/last", `SELECT version_id FROM goose_db_version WHERE id = (SELECT max(id) FROM goose_db_version)`)

// checkSchema fails if a newer musterd has migrated the open database. The failure is permanent.
func (d *DB) checkSchema(from Querier) error {
	var last int64
	if _, err := from.Get(lastMigrationQuery, nil, &last); err != nil {
		return err
	}
	if slices.Contains(knownMigrations, last) {
		return nil
	}
	if d.newerSchema.Swap(last) == 0 {
		d.log.Error("a newer musterd has migrated the database; this one refuses all requests until it is upgraded and restarted",
			"database_schema", last, "known_schema", slices.Max(knownMigrations))
	}
	return d.Outdated()
}

// Outdated returns an error once a write or Ping has found that a newer musterd migrated the
// database. Every later operation fails with that error, even a read, because the migration may have
// changed the meaning of the data.
func (d *DB) Outdated() error {
	version := d.newerSchema.Load()
	if version == 0 {
		return nil
	}
	p := api.Problemf(api.CodeUnavailable, "the database now has schema version %d, but this musterd knows only versions up to %d; "+
		"nothing was changed: upgrade and restart this musterd", version, slices.Max(knownMigrations))
	p.RetryAfter = 2
	return p
}

// A SchemaState compares the migrations that a database has with those of this program.
type SchemaState struct {
	Version int64   // this program's newest migration
	Missing []int64 // known, but not applied
	Unknown []int64 // applied by a newer program
}

// Schema returns the state of the database's schema.
func (d *DB) Schema(ctx context.Context) (SchemaState, error) {
	applied, err := appliedMigrations(ctx, d.readPool)
	known := knownMigrations
	return SchemaState{Version: slices.Max(known), Missing: without(known, applied), Unknown: without(applied, known)}, err
}
