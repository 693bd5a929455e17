package db

import (
	"database/sql"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

const laterMigration = "INSERT INTO goose_db_version (version_id, is_applied) VALUES (9999, true)"

func wantBothVersions(t *testing.T, operation string, err error) {
	t.Helper()
	if want := fmt.Sprint("schema version 9999, but this musterd knows only versions up to ", slices.Max(knownMigrations())); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("%s: got %v, want %q", operation, err, want)
	}
}

func TestNewerSchemaIsRefused(t *testing.T) {
	t.Parallel()
	run := func(t *testing.T, url string, raw *sql.DB) {
		writing, idle := openDB(t, url), openDB(t, url)
		check(t, auditOnce(t, writing))
		_, err := raw.Exec("DELETE FROM goose_db_version WHERE version_id = 31; " + laterMigration)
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
	}
	t.Run("sqlite", func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "muster.db")
		run(t, file, openRaw(t, "sqlite", file))
	})
	t.Run("postgres", func(t *testing.T) {
		pg, name := newPostgresDatabase(t)
		run(t, pg.URL(name), openRaw(t, "pgx", pg.URL(name)))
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
	for len(written) == 0 && count(t, raw, "pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'") == 0 {
		time.Sleep(10 * time.Millisecond)
	}
	_, err = migrator.ExecContext(t.Context(), laterMigration)
	check(t, err)
	check(t, migrationLock{}.SessionUnlock(t.Context(), migrator))
	wantBothVersions(t, "write", <-written)
}
