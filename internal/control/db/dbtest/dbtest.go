// Package dbtest creates migrated SQLite databases for tests and simulations. Copying a
// migrated database is much faster than running the migrations, because SQLite parses
// the whole schema again for every renamed table or column.
package dbtest

import (
	"context"
	"database/sql"
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"sync"

	"muster.internal/internal/control/db"
)

// template is an empty, migrated in-memory database that stays open until the process exits.
var template = sync.OnceValues(func() (*db.DB, error) {
	return db.Open(context.Background(), db.Memory+"dbtest-template", nil)
})

// CreateFile writes an empty, migrated database to path, which must not exist. It creates
// the parent directories.
func CreateFile(ctx context.Context, path string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	if err := copyTemplate(ctx, db.SQLiteURI(path)+"?vfs=unix"); err != nil {
		return err
	}
	return os.Chmod(path, 0o600)
}

// CreateMemory creates the empty, migrated database db.Memory+name. The database exists
// until release has been called and every other connection to it is closed.
func CreateMemory(ctx context.Context, name string) (release func() error, err error) {
	uri := "file:/" + url.PathEscape(name) + "?vfs=memdb"
	anchor, err := sql.Open("sqlite", uri)
	if err != nil {
		return nil, err
	}
	if err = anchor.PingContext(ctx); err == nil {
		err = copyTemplate(ctx, uri)
	}
	if err != nil {
		return nil, errors.Join(err, anchor.Close())
	}
	return anchor.Close, nil
}

// copyTemplate copies the template to a SQLite URI. The URI must name its VFS, or it
// inherits the template's in-memory one.
func copyTemplate(ctx context.Context, uri string) error {
	t, err := template()
	if err != nil {
		return err
	}
	src, err := sql.Open("sqlite", t.DataSource())
	if err != nil {
		return err
	}
	_, err = src.ExecContext(ctx, "VACUUM INTO ?", uri)
	return errors.Join(err, src.Close())
}
