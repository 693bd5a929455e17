package fleet

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/testbed"
)

var (
	startTime = time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	masterKey = bytes.Repeat([]byte{7}, 32)
	ada       = api.Caller{Operator: "ada", Role: api.Admin, Source: "192.0.2.9"}
)

// slow reports whether the slow suite is running. Otherwise, tests with many cases that
// behave the same on both engines run only a sample on PostgreSQL.
var slow = testbed.Full()

// sampleSize returns full in the slow suite and fast otherwise.
func sampleSize(fast, full int) int {
	if slow {
		return full
	}
	return fast
}

// forEachEngine runs a test on both database engines and, in the soak test, on in-memory
// SQLite too. It marks the test as parallel.
func forEachEngine(t *testing.T, f func(t *testing.T, s *Fleet)) {
	t.Parallel()
	type engine struct {
		name string
		url  func(testing.TB) string
	}
	all := []engine{{"sqlite", sqliteURL}, {"postgres", postgresURL}}
	if testbed.Full() {
		all = append(all, engine{"memory", memoryURL})
	}
	for _, e := range all {
		t.Run(e.name, func(t *testing.T) {
			t.Parallel()
			f(t, openFleet(t, e.url(t)))
		})
	}
}

// sqliteURL returns the path of an empty, migrated database.
func sqliteURL(t testing.TB) string {
	t.Helper()
	file := emptySQLite(t)
	if err := os.WriteFile(file, migratedSQLite(), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// memoryURL returns the URL of an in-memory database that is private to the test.
func memoryURL(t testing.TB) string { return db.Memory + t.Name() }

// emptySQLite returns the path of a database that does not exist yet.
func emptySQLite(t testing.TB) string { return filepath.Join(t.TempDir(), "muster #1?.db") }

var migratedSQLite = sync.OnceValue(func() []byte {
	dir, err := os.MkdirTemp("", "muster-sqlite")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	file := filepath.Join(dir, "muster.db")
	s, err := Open(context.Background(), store.Options{URL: file, MasterKey: masterKey})
	if err == nil {
		err = s.Close() // checkpoints the WAL into the file
	}
	text, readErr := os.ReadFile(file)
	if err := errors.Join(err, readErr); err != nil {
		panic(err)
	}
	return text
})

func openFleet(t testing.TB, url string) *Fleet {
	t.Helper()
	s, err := Open(context.Background(), store.Options{URL: url, MasterKey: masterKey, Log: slog.New(slog.NewTextHandler(t.Output(), nil))})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

// rawDB opens a direct connection to the store's database.
func rawDB(t testing.TB, s *Fleet) *sql.DB {
	t.Helper()
	if s.Shared() {
		return startCluster().rawDB(must[*pgx.ConnConfig](t)(pgx.ParseConfig(s.DataSource())).Database)
	}
	name := s.DataSource() + "?"
	if strings.Contains(s.DataSource(), "?") {
		name = s.DataSource() + "&"
	}
	db, err := sql.Open("sqlite", name+"_pragma=busy_timeout(5000)")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db
}

func execSQL(t testing.TB, s *Fleet, text string) {
	t.Helper()
	if _, err := rawDB(t, s).Exec(text); err != nil {
		t.Fatal(err)
	}
}

func sqliteFile(t testing.TB, s *Fleet) (file string) {
	t.Helper()
	if err := s.ReadPool().QueryRow("PRAGMA database_list").Scan(new(int), new(string), &file); err != nil {
		t.Fatal(err)
	}
	if file == "" {
		testbed.RunsElsewhere(t, "on the engines that have a file")
	}
	return file
}

func replaceUUID(sysinfo, from, to string) string { return strings.ReplaceAll(sysinfo, from, to) }

// must returns a function that fails the test on an error and otherwise returns the
// value.
func must[T any](t testing.TB) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func wantCode(t testing.TB, err error, c api.Code) {
	t.Helper()
	if !api.IsCode(err, c) {
		t.Fatalf("got %v, want %s", err, c)
	}
}

// A Fleet is the features over one database, without the rest of a control plane.
type Fleet struct {
	*store.Store
	*control.Features
}

// Open opens a store and its features, whose clock stands at startTime.
func Open(ctx context.Context, o store.Options) (*Fleet, error) {
	s, err := store.Open(ctx, o, selfhost.Guard{})
	if err != nil {
		return nil, err
	}
	return &Fleet{s, featuresAt(s, startTime)}, nil
}

func featuresAt(s *store.Store, now time.Time) *control.Features {
	return control.NewFeatures(s, control.Config{Now: func() time.Time { return now }})
}

// At returns the API's operations for a caller, on a replica whose clock stands at now.
func (f *Fleet) At(now time.Time, by api.Caller) httpapi.Session {
	return featuresAt(f.Store, now).As(by)
}
