package store_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/pressly/goose/v3"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/testbed"
)

// allRows returns the sorted rows of every table, read without the code under test.
func allRows(t *testing.T, url string) (all []string) {
	t.Helper()
	if err := db.WithMigrator(t.Context(), url, func(_ *goose.Provider, raw *sql.DB) {
		for _, table := range Tables {
			for _, r := range rowsOf(t, raw, table) {
				all = append(all, fmt.Sprint(table, r.values))
			}
		}
	}); err != nil {
		t.Fatal(err)
	}
	slices.Sort(all)
	return all
}

// copyDatabase imports an export. It calls afterChunk while the snapshot is open.
func copyDatabase(ctx context.Context, from, to string, afterChunk func()) error {
	return db.WithExport(ctx, from, func(e *db.Export) error {
		_, err := db.Import(ctx, to, e.Migrations, func(insert func(db.Chunk) error) error {
			return e.EachChunk(func(c db.Chunk) error { defer afterChunk(); return insert(c) })
		})
		return err
	})
}

// Every row of every table survives the move to the other engine and back, and none of the
// changes that are made meanwhile is included.
func TestExportAndImport(t *testing.T) {
	t.Parallel()
	ctx, urls := t.Context(), []string{SQLiteURL(t), EmptySQLite(t)}
	if testbed.Thorough() {
		urls = slices.Insert(urls, 1, emptyPostgres(t))
	}
	s := NewFixture(t, urls[0])
	fillAllTables(t, s)
	for i := range 150 { // more than one INSERT takes
		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, fmt.Sprint("s", i), api.SecretValue{Value: "x"}))
	}
	ExecSQL(t, s, "UPDATE grants SET sealed = x''") // not NULL
	for i, to := range urls[1:] {
		want := allRows(t, urls[i])
		if err := copyDatabase(ctx, urls[i], to, func() {
			Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly}))
		}); err != nil {
			t.Fatal(err)
		}
		if _, err := db.Open(ctx, to, nil); !errors.Is(err, db.ErrIncompleteRestore) {
			t.Fatalf("opening before the import has finished: %v", err)
		}
		if err := db.FinishImport(ctx, to); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want, allRows(t, to)); diff != "" {
			t.Errorf("copy %d differs:\n%s", i+1, diff)
		}
		if err := copyDatabase(ctx, urls[i], to, func() {}); err == nil || !strings.Contains(err.Error(), "not empty") {
			t.Errorf("importing twice: %v", err)
		}
		s = NewFixture(t, to)
		if v := Must[api.AuditVerdict](t)(s.VerifyAudit(ctx)); !v.OK {
			t.Errorf("%+v", v)
		}
		if s.Shared() {
			if _, err := RawDB(t, s).Exec("INSERT INTO secret_pins VALUES ('no such node', 'key', 1)"); err == nil {
				t.Error("the foreign keys are gone")
			}
			checkOnlyRowsHoldState(t, RawDB(t, s))
		}
	}
}

// An export holds only rows, of four types. Counters such as the audit sequence are rows too.
func checkOnlyRowsHoldState(t *testing.T, postgres *sql.DB) {
	var found sql.NullString
	if err := postgres.QueryRow(`SELECT string_agg(name, ', ') FROM (
SELECT 'sequence ' || sequencename AS name FROM pg_sequences WHERE sequencename NOT LIKE 'goose%'
UNION ALL SELECT table_name || '.' || column_name FROM information_schema.columns
WHERE table_schema = 'public' AND table_name NOT LIKE 'goose%' AND data_type NOT IN ('text', 'bigint', 'integer', 'smallint', 'boolean', 'bytea')) unsupported`).Scan(&found); err != nil || found.Valid {
		t.Errorf("backups cannot hold %s: %v", found.String, err)
	}
}
