package store

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// What is packed has its rows and indexes, no second tree for its key, and is left
// alone when the store is opened again.
func TestTablesArePacked(t *testing.T) {
	file := filepath.Join(t.TempDir(), "muster.db")
	s := open(t, file)
	must[any](t)(s.Register(t.Context(), start, nobody, boxNo(1).request()))
	look := func(what string) (n int) {
		t.Helper()
		if err := s.reader.QueryRowContext(t.Context(), what).Scan(&n); err != nil {
			t.Fatalf("%s: %v", what, err)
		}
		return n
	}
	version := look("PRAGMA schema_version")
	for what, want := range map[string]int{
		"SELECT count(*) FROM sqlite_schema WHERE name = 'sqlite_autoindex_audit_1'":               0,
		"SELECT count(*) FROM sqlite_schema WHERE name IN ('audit_by_subject', 'packed')":          1,
		"SELECT count(*) FROM sqlite_schema WHERE sql LIKE '%evidence%) WITHOUT ROWID'":            1,
		"SELECT count(*) FROM sqlite_schema WHERE type = 'index' AND name = 'evidence_of_machine'": 1,
	} {
		if got := look(what); got != want {
			t.Errorf("%s: %d, and not %d", what, got, want)
		}
	}
	entries := look("SELECT count(*) FROM audit")
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = open(t, file)
	if again := look("PRAGMA schema_version"); again != version {
		t.Errorf("the schema was changed again: from %d to %d", version, again)
	}
	if again := look("SELECT count(*) FROM audit"); entries == 0 || again != entries {
		t.Errorf("%d entries of the audit were %d", again, entries)
	}
	healthy(t, s)
}

// What is packed is carried over whole or not at all: a packing that ends after the
// table was dropped leaves it as it was, and the next opening packs it.
func TestPackingIsWhole(t *testing.T) {
	file, e := filepath.Join(t.TempDir(), "muster.db"), &sqlite{}
	db, reader, err := e.open(t.Context(), file)
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	defer db.Close()
	p, err := migrator(db, e)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := p.Up(t.Context()); err != nil {
		t.Fatal(err)
	}
	// SQLite gives no table a new name while a view speaks of what is not there.
	for _, text := range []string{
		"INSERT INTO evidence VALUES ('mac', '52:54:00:00:00:01', 'm1'), ('disk', 'wwn 1', 'm1'), ('disk', 'wwn 1', 'm2')",
		"INSERT INTO audit VALUES (7, 1, 'a', 'b', 'c', '{}', '', 'x'), (9, 2, 'a', 'b', 'd', '{}', 'x', 'y')",
		"CREATE TRIGGER watched AFTER DELETE ON evidence BEGIN SELECT RAISE(ABORT, 'kept'); END",
		"CREATE VIEW breaks AS SELECT seq FROM audit",
	} {
		if _, err := db.ExecContext(t.Context(), text); err != nil {
			t.Fatal(err)
		}
	}
	was := map[string][]row{"evidence": rowsOf(t, db, "evidence"), "audit": rowsOf(t, db, "audit")}
	same := func(when string) {
		t.Helper()
		for table, want := range was {
			got := rowsOf(t, db, table)
			less := func(a, b row) int { return strings.Compare(fmt.Sprint(a.values), fmt.Sprint(b.values)) }
			slices.SortFunc(got, less)
			slices.SortFunc(want, less)
			if diff := cmp.Diff(want, got, cmp.AllowUnexported(row{})); diff != "" {
				t.Errorf("%s, %s: %s", when, table, diff)
			}
		}
	}
	if err := packTables(t.Context(), db); err == nil || !strings.Contains(err.Error(), "table audit is not packed: ALTER TABLE packed") {
		t.Fatalf("it was to be interrupted: %v", err)
	}
	same("interrupted")
	if _, err := db.ExecContext(t.Context(), "DROP VIEW breaks"); err != nil {
		t.Fatal(err)
	}
	if err := packTables(t.Context(), db); err != nil {
		t.Fatal(err)
	}
	same("packed")
	var n int
	if err := db.QueryRowContext(t.Context(), "SELECT count(*) FROM sqlite_schema WHERE name IN ('audit_by_subject', 'evidence_of_machine', 'watched') OR name IN ('sqlite_autoindex_audit_1', 'packed')").Scan(&n); err != nil || n != 3 {
		t.Errorf("%d indexes and triggers: %v", n, err)
	}
}

// A database on a disk that is full opens, and is packed another time.
func TestPackingWantsRoom(t *testing.T) {
	e := &sqlite{}
	db, reader, err := e.open(t.Context(), filepath.Join(t.TempDir(), "muster.db"))
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	defer db.Close()
	db.SetMaxIdleConns(1) // the limit is its connection's
	do := func(text string) {
		t.Helper()
		if _, err := db.ExecContext(t.Context(), text); err != nil {
			t.Fatalf("%s: %v", text, err)
		}
	}
	p, err := migrator(db, e)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := p.Up(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := spellChecks(t.Context(), db); err != nil {
		t.Fatal(err)
	}
	do("INSERT INTO evidence WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) SELECT 'disk', 'wwn ' || i, 'm1' FROM n")
	do("VACUUM")
	do("PRAGMA max_page_count = 1") // as many as there are
	var said strings.Builder
	if err := migrate(t.Context(), db, e, slog.New(slog.NewTextHandler(&said, nil))); err != nil || !strings.Contains(said.String(), "for want of room") {
		t.Fatalf("%v; it said: %s", err, said.String())
	}
	if n := len(rowsOf(t, db, "evidence")); n != 2000 {
		t.Errorf("%d rows are left", n)
	}
	do("PRAGMA max_page_count = 1000000")
	said.Reset()
	if err := migrate(t.Context(), db, e, slog.New(slog.NewTextHandler(&said, nil))); err != nil || said.Len() > 0 {
		t.Fatalf("%v; it said: %s", err, said.String())
	}
	var text string
	if err := db.QueryRowContext(t.Context(), "SELECT sql FROM sqlite_schema WHERE name = 'evidence'").Scan(&text); err != nil || !strings.HasSuffix(text, "WITHOUT ROWID") {
		t.Errorf("it is not packed: %v: %s", err, text)
	}
}
