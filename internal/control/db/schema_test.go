package db

import (
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

const laterMigration = "INSERT INTO goose_db_version (version_id, is_applied) VALUES (9999, true)"

func wantBothVersions(t *testing.T, operation string, err error) {
	t.Helper()
	if want := fmt.Sprint("schema version 9999, but this musterd knows only versions up to ", slices.Max(knownMigrations)); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("%s: got %v, want %q", operation, err, want)
	}
}

func TestNewerSchemaIsRefused(t *testing.T) {
	t.Parallel()
	forEachEmptyDatabase(t, func(t *testing.T, url string, raw *sql.DB) {
		writing, idle := openDB(t, url), openDB(t, url)
		check(t, auditOnce(t, writing))
		_, err := raw.Exec("DELETE FROM goose_db_version WHERE version_id = 100; " + laterMigration)
		check(t, err)

		err = auditOnce(t, writing)
		wantBothVersions(t, "write", err)
		if n := count(t, raw, "audit"); n != 1 || !api.IsCode(err, api.CodeUnavailable) {
			t.Errorf("%d entries after %v; want 1, and an error that makes clients try another replica", n, err)
		}
		_, err = writing.Position(t.Context())
		wantBothVersions(t, "read", err)
		wantBothVersions(t, "ping", idle.Ping(t.Context()))
		_, err = Open(t.Context(), url, nil) // must not try the missing migration
		wantBothVersions(t, "open", err)
	})
}

// forEachEmptyDatabase calls run with a new database of each engine.
func forEachEmptyDatabase(t *testing.T, run func(t *testing.T, url string, raw *sql.DB)) {
	t.Run("sqlite", func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "muster.db")
		run(t, file, openRaw(t, "sqlite", file))
	})
	t.Run("postgres", func(t *testing.T) {
		pg, name := newPostgresDatabase(t)
		run(t, pg.URL(name), openRaw(t, "pgx", pg.URL(name)))
	})
}

func TestSchemaFromBeforeFirstReleaseIsRefused(t *testing.T) {
	t.Parallel()
	forEachEmptyDatabase(t, func(t *testing.T, url string, raw *sql.DB) {
		_, err := raw.Exec("CREATE TABLE goose_db_version (id integer PRIMARY KEY, version_id bigint, is_applied boolean)")
		check(t, err)
		for _, version := range []int{1, 2, 57} {
			_, err := raw.Exec(fmt.Sprintf("INSERT INTO goose_db_version VALUES (%d, %[1]d, true)", version))
			check(t, err)
			want := fmt.Sprintf("schema version %d, from a build before the first release", version)
			for _, mode := range []openMode{openMigrating, openCurrent, openImporting} {
				if _, err := open(t.Context(), url, nil, mode); err == nil || !strings.Contains(err.Error(), want) {
					t.Errorf("mode %d: got %v, want %q", mode, err, want)
				}
			}
		}
		check(t, WithExport(t.Context(), url, func(e *Export) error {
			if len(e.tables) != 1 || !slices.Equal(e.Migrations, []int64{1, 2, 57}) {
				t.Errorf("the database now has the tables %v and the migrations %v", e.tables, e.Migrations)
			}
			return nil
		}))
	})
}

// It replaces the migrations of the whole process, so it is not parallel.
func TestMigrationsAreAppliedInAnyOrder(t *testing.T) {
	forEachEmptyDatabase(t, func(t *testing.T, url string, raw *sql.DB) {
		files := fstest.MapFS{}
		add := func(version int, statement string) {
			files[fmt.Sprintf("migrations/%05d_test.sql", version)] = &fstest.MapFile{Data: []byte("-- +goose Up\n" + statement)}
			t.Cleanup(UseMigrations(maps.Clone(files)))
		}
		reopen := func() {
			d, err := Open(t.Context(), url, nil)
			check(t, err)
			check(t, d.Close())
		}
		add(100, "CREATE TABLE notes (note text); INSERT INTO notes VALUES ('kept');")
		reopen()
		for _, version := range []int{102, 101} {
			add(version, fmt.Sprintf("ALTER TABLE notes ADD COLUMN c%d bigint NOT NULL DEFAULT %[1]d;", version))
			if _, err := OpenCurrent(t.Context(), url, nil); !errors.As(err, new(*OlderSchemaError)) {
				t.Errorf("without migration %d: got %v, want an OlderSchemaError", version, err)
			}
			reopen()
		}
		if n := count(t, raw, "notes WHERE note = 'kept' AND c101 = 101 AND c102 = 102"); n != 1 {
			t.Errorf("%d migrated rows, want 1", n)
		}
	})
}

func TestWriteDoesNotOverlapMigration(t *testing.T) {
	t.Parallel()
	pg, name := newPostgresDatabase(t)
	d, raw := openDB(t, pg.URL(name)), openRaw(t, "pgx", pg.URL(name))
	check(t, auditOnce(t, d)) // must leave no lock behind
	migrator, err := raw.Conn(t.Context())
	check(t, err)
	defer migrator.Close()
	check(t, migrationLock{}.SessionLock(t.Context(), migrator))
	written := make(chan error, 1)
	go func() { written <- auditOnce(t, d) }()
	testbed.WaitFor(t, "the write to end or to wait for the lock", func() bool {
		return len(written) > 0 || count(t, raw, "pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'") > 0
	})
	_, err = migrator.ExecContext(t.Context(), laterMigration)
	check(t, err)
	check(t, migrationLock{}.SessionUnlock(t.Context(), migrator))
	wantBothVersions(t, "write", <-written)
}
