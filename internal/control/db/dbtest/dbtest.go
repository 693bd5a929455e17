// Package dbtest creates migrated SQLite databases for tests and simulations. Copying a
// migrated database is faster than running the migrations.
package dbtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"testing/fstest"

	"muster.internal/internal/control/db"
)

// template is an empty, migrated in-memory database that stays open until the process exits.
var template = sync.OnceValues(func() (*db.DB, error) {
	return db.Open(context.Background(), db.Memory+"dbtest-template", nil)
})

// AddMigration makes this process act as a newer musterd, with one more migration, until remove is
// called. The databases that this package creates lack the added migration. Parallel tests must not
// call AddMigration.
func AddMigration(version int64, statement string) (remove func(), err error) {
	// Create the template database now, so that it does not get the added migration.
	if _, err := template(); err != nil {
		return nil, err
	}
	files := fstest.MapFS{fmt.Sprintf("migrations/%05d_test.sql", version): {Data: []byte("-- +goose Up\n" + statement)}}
	names, err := fs.Glob(db.Migrations, "migrations/*.sql")
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		text, err := fs.ReadFile(db.Migrations, name)
		if err != nil {
			return nil, err
		}
		files[name] = &fstest.MapFile{Data: text}
	}
	return db.UseMigrations(files), nil
}

// CreateFile writes an empty, migrated database to path, which must not exist. It creates
// the parent directories.
func CreateFile(ctx context.Context, path string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	content, err := templateFile(ctx)
	if err != nil {
		return err
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(content)
	return errors.Join(err, f.Close())
}

// cachedFile holds the result of templateFile.
var cachedFile struct {
	sync.Mutex
	content []byte
}

// templateFile returns the contents of an empty, migrated database file.
func templateFile(ctx context.Context) ([]byte, error) {
	cachedFile.Lock()
	defer cachedFile.Unlock()
	if cachedFile.content != nil {
		return cachedFile.content, nil
	}
	dir, err := os.MkdirTemp("", "muster-dbtest")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	path := filepath.Join(dir, "muster.db")
	if err := copyTemplate(ctx, db.SQLiteURI(path)+"?vfs=unix"); err != nil {
		return nil, err
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	cachedFile.content = content
	return content, nil
}

// CreateMemory creates the empty, migrated database db.Memory+name. The database exists
// until release has been called and every other connection to it is closed.
func CreateMemory(ctx context.Context, name string) (release func() error, err error) {
	return createMemory(ctx, name, copyTemplate)
}

// createMemory creates an in-memory database and calls fill with its URI. One connection stays open
// until release is called, because SQLite deletes the database with its last connection.
func createMemory(ctx context.Context, name string, fill func(ctx context.Context, uri string) error) (release func() error, err error) {
	uri := memoryURI(name)
	anchor, err := sql.Open("sqlite", uri)
	if err != nil {
		return nil, err
	}
	if err := anchor.PingContext(ctx); err != nil {
		return nil, errors.Join(err, anchor.Close())
	}
	if err := fill(ctx, uri); err != nil {
		return nil, errors.Join(err, anchor.Close())
	}
	return anchor.Close, nil
}

// copyTemplate copies the empty, migrated template database to a SQLite URI. The URI must have a vfs
// parameter, or the copy inherits the template's in-memory VFS.
func copyTemplate(ctx context.Context, uri string) error {
	t, err := template()
	if err != nil {
		return err
	}
	return copyDatabase(ctx, t.DataSource(), uri)
}

func copyDatabase(ctx context.Context, source, uri string) error {
	src, err := sql.Open("sqlite", source)
	if err != nil {
		return err
	}
	_, err = src.ExecContext(ctx, "VACUUM INTO ?", uri)
	return errors.Join(err, src.Close())
}

// CopyMemory copies an open in-memory database to a new one, which lasts until release is called
// and its other connections are closed.
func CopyMemory(ctx context.Context, from, to string) (release func() error, err error) {
	return createMemory(ctx, to, func(ctx context.Context, uri string) error {
		return copyDatabase(ctx, memoryURI(from), uri)
	})
}

func memoryURI(name string) string { return "file:/" + url.PathEscape(name) + "?vfs=memdb" }
