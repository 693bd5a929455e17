package db

import (
	"context"
	"database/sql"
	"embed"
	"io/fs"

	"github.com/pressly/goose/v3"
)

//go:embed migrations/*.sql
var embedded embed.FS

// Migrations has the files migrations/NNNNN_name.sql. They are forward-only: a released file is
// never edited. Numbers below that of the first file belong to schemas that cannot be upgraded.
var Migrations fs.FS = embedded

// migrate brings the schema up to date. On PostgreSQL, a session lock stops replicas
// that start together from migrating twice.
func migrate(ctx context.Context, db *sql.DB, e engine) error {
	p, err := newMigrator(db, e)
	if err != nil {
		return err
	}
	_, err = p.Up(ctx)
	if err == nil {
		return nil
	}
	// If this replica stalled while it held the migration lock, another replica may have ended this
	// replica's database session. So try once more after a lost connection.
	if e.isShared() && ctx.Err() == nil && e.classifyError(err) == unavailable {
		_, err = p.Up(ctx)
	}
	return err
}

func newMigrator(db *sql.DB, e engine) (*goose.Provider, error) {
	files, err := fs.Sub(Migrations, "migrations")
	if err != nil {
		return nil, err
	}
	// A migration may be added after one with a higher number has been applied, because Git branches
	// are merged in any order.
	opts := []goose.ProviderOption{goose.WithAllowOutofOrder(true)}
	if e.isShared() {
		opts = append(opts, goose.WithSessionLocker(migrationLock{}))
	}
	return goose.NewProvider(e.dialect(), db, files, opts...)
}
