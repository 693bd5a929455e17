package controltest

import (
	"bytes"
	"context"
	"database/sql"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/testbed"
)

// The initial time, the master key and the admin that the tests use.
var (
	StartTime = time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	MasterKey = bytes.Repeat([]byte{7}, 32)
	Ada       = api.Caller{Operator: "ada", Role: api.Admin, Source: "192.0.2.9"}
)

// A Fixture holds the control plane's services and their database, for a test. It has no HTTP server, and
// runs no background tasks.
type Fixture struct {
	*store.Store
	*control.Features
	// isOnlyReplica is set by ForEachEngine, whose tests must add no replica.
	isOnlyReplica bool
}

// OtherReplica returns a second replica of the control plane on the fixture's database, which is closed
// when the test ends. SQLite allows only one replica, so there it returns f.
func (f *Fixture) OtherReplica(t testing.TB) *Fixture {
	t.Helper()
	if f.isOnlyReplica {
		t.Fatal("a test that adds a replica must use ForEachEngineWithReplicas")
	}
	if !f.Shared() {
		return f
	}
	return NewFixture(t, f.DataSource())
}

// OpenFixture opens a store, and creates the control plane's services with a clock fixed at StartTime.
func OpenFixture(ctx context.Context, o store.Options) (*Fixture, error) {
	s, err := store.Open(ctx, o, selfhost.Guard{})
	if err != nil {
		return nil, err
	}
	return &Fixture{Store: s, Features: featuresAt(s, StartTime)}, nil
}

// NewFixture opens the database at url until the test ends.
func NewFixture(t testing.TB, url string) *Fixture {
	t.Helper()
	s, err := OpenFixture(context.Background(), store.Options{URL: url, MasterKey: MasterKey, Log: slog.New(slog.NewTextHandler(t.Output(), nil))})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

func featuresAt(s *store.Store, now time.Time) *control.Features {
	return control.NewFeatures(s, control.Config{Now: func() time.Time { return now }})
}

// At returns the API's operations for a caller, on a replica whose clock stands at now.
func (f *Fixture) At(now time.Time, by api.Caller) httpapi.Session {
	return featuresAt(f.Store, now).As(by)
}

// Audit returns one page of the audit log. Unlike the API, it filters only by exact subjects, actors
// and kinds, and does not check that they exist.
func (f *Fixture) Audit(ctx context.Context, filter api.AuditFilter) (api.Page[api.AuditEntry], error) {
	q := audit.Query{Subjects: strings.Fields(filter.Subject), Actor: filter.Actor, Kind: filter.Kind}
	found, err := f.SearchAudit(ctx, q, filter.Paging, filter.NewestFirst)
	return found.Page, err
}

// CallerOf returns the caller that a secret identifies at now.
func (f *Fixture) CallerOf(ctx context.Context, now time.Time, secret, source string) (api.Caller, error) {
	c, _, err := f.Auth.VerifySecret(ctx, now, secret, source)
	return c, err
}

// ForEachEngine runs a test on both database engines and, in the full suite, on in-memory
// SQLite too. It marks the test as parallel. See SecondEngineURL for when PostgreSQL is left out.
func ForEachEngine(t *testing.T, f func(t *testing.T, s *Fixture)) {
	forEachEngine(t, SecondEngineURL, func(t *testing.T, s *Fixture) {
		s.isOnlyReplica = true
		f(t, s)
	})
}

// ForEachEngineWithReplicas is like ForEachEngine, for a test that adds a second replica. Only PostgreSQL
// supports that, so the test runs on PostgreSQL even in a plain "make test".
func ForEachEngineWithReplicas(t *testing.T, f func(t *testing.T, s *Fixture)) {
	forEachEngine(t, PostgresURL, f)
}

func forEachEngine(t *testing.T, postgresURL func(testing.TB) string, f func(t *testing.T, s *Fixture)) {
	t.Parallel()
	type engine struct {
		name string
		url  func(testing.TB) string
	}
	all := []engine{{"sqlite", SQLiteURL}, {"postgres", postgresURL}}
	if testbed.Full() {
		all = append(all, engine{"memory", memoryURL})
	}
	for _, e := range all {
		t.Run(e.name, func(t *testing.T) {
			t.Parallel()
			f(t, NewFixture(t, e.url(t)))
		})
	}
}

// WantErrorText fails the test unless err contains text. The test continues.
func WantErrorText(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %q", err, text)
	}
}

// MustExpire runs the control plane's expiry once, for everything whose deadline has passed at the given
// time. An error ends the test.
func (s *Fixture) MustExpire(t testing.TB, now time.Time) {
	t.Helper()
	if _, err := s.Expiry.Expire(t.Context(), now); err != nil {
		t.Fatal(err)
	}
}

// Thorough reports whether the full suite is running. Otherwise, tests with many cases that
// behave the same on both engines run only a sample on PostgreSQL.
var Thorough = testbed.Full()

// SampleSize returns its second argument when the full test suite is running, and otherwise its first.
func SampleSize(fast, full int) int {
	if Thorough {
		return full
	}
	return fast
}

// SQLiteURL returns the path of an empty, migrated database.
func SQLiteURL(t testing.TB) string {
	t.Helper()
	file := EmptySQLite(t)
	if err := dbtest.CreateFile(t.Context(), file); err != nil {
		t.Fatal(err)
	}
	return file
}

// memoryURL returns the URL of an in-memory database that is private to the test.
func memoryURL(t testing.TB) string { return db.Memory + t.Name() }

// EmptySQLite returns the path of a database that does not exist yet. The name has characters that
// need escaping in a URL.
func EmptySQLite(t testing.TB) string { return filepath.Join(t.TempDir(), "muster #1?.db") }

// RawDB opens a direct connection to the store's database.
func RawDB(t testing.TB, s *Fixture) *sql.DB {
	t.Helper()
	if s.Shared() {
		config := Must[*pgx.ConnConfig](t)(pgx.ParseConfig(s.DataSource()))
		return startCluster().rawDB(config.Database)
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

// ExecSQL runs a statement directly on the fixture's database.
func ExecSQL(t testing.TB, s *Fixture, text string) {
	t.Helper()
	if _, err := RawDB(t, s).Exec(text); err != nil {
		t.Fatal(err)
	}
}

// Must returns a function that fails the test on an error and otherwise returns the
// value.
func Must[T any](t testing.TB) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

// WantCode ends the test unless err has the code c.
func WantCode(t testing.TB, err error, c api.Code) {
	t.Helper()
	if !api.IsCode(err, c) {
		t.Fatalf("got %v, want %s", err, c)
	}
}

// ErrorOf returns only the error of a call that has two results.
func ErrorOf[T any](_ T, err error) error { return err }

// MustSucceed ends the test if err is not nil.
func MustSucceed(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// RunConcurrently runs f in n goroutines and returns their errors.
func RunConcurrently(n int, f func(i int) error) []error {
	errs := make([]error, n)
	gate := make(chan struct{})
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			<-gate
			errs[i] = f(i)
		})
	}
	close(gate)
	wg.Wait()
	return errs
}

// CountAuditEntries counts a subject's audit entries with the given action.
func CountAuditEntries(t testing.TB, s *Fixture, subject string, action api.Event) int {
	t.Helper()
	n := 0
	for _, e := range Must[[]api.AuditEntry](t)(api.All(t.Context(), s.Audit, api.AuditFilter{Subject: subject})) {
		if e.Action == string(action) {
			n++
		}
	}
	return n
}
