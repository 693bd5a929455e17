package store

import (
	"context"
	"database/sql"
	"embed"
	"io/fs"
	"log/slog"

	"github.com/pressly/goose/v3"
	"github.com/pressly/goose/v3/lock"
)

// Migrations are forward only: a file that was released is never edited.
//
//go:embed migrations/*.sql
var migrations embed.FS

// migrate brings the schema up to date. On PostgreSQL a session lock keeps two
// control planes that start together from doing it twice. What SQLite alone has
// otherwise has no number: each opening looks whether it is done.
func migrate(ctx context.Context, db *sql.DB, e engine, log *slog.Logger) error {
	p, err := migrator(db, e)
	if err != nil {
		return err
	}
	if _, err = p.Up(ctx); err != nil || e.shared() {
		return err
	}
	if err := packTables(ctx, db); e.classify(err) == full {
		log.Warn("a table is not packed for want of room, which makes it larger and slower, and no worse: free as much as the database has, then restart", "cause", err)
	} else if err != nil {
		return err
	}
	return spellChecks(ctx, db)
}

func migrator(db *sql.DB, e engine) (*goose.Provider, error) {
	files, err := fs.Sub(migrations, "migrations")
	if err != nil {
		return nil, err
	}
	// A store of a version between two releases may have run a later file
	// before an earlier one was there, which is then caught up.
	opts := []goose.ProviderOption{goose.WithAllowOutofOrder(true)}
	if e.shared() {
		l, err := lock.NewPostgresSessionLocker()
		if err != nil {
			return nil, err
		}
		opts = append(opts, goose.WithSessionLocker(l))
	}
	return goose.NewProvider(e.dialect(), db, files, opts...)
}
