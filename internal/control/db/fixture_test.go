package db

import (
	"database/sql"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/testbed/pgtest"
)

var (
	stopServer  = func() {}
	startServer = sync.OnceValues(func() (*pgtest.Server, error) {
		pg, err := pgtest.Start()
		if err == nil {
			stopServer = pg.Stop
		}
		return pg, err
	})
	databases atomic.Int64
)

func TestMain(m *testing.M) {
	code := m.Run()
	stopServer()
	os.Exit(code)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newPostgresDatabase creates an empty database, or skips the test.
func newPostgresDatabase(t *testing.T) (pg *pgtest.Server, name string) {
	t.Helper()
	pg, err := startServer()
	if errors.Is(err, pgtest.ErrNoPostgres) {
		t.Skip(err)
	}
	check(t, err)
	name = fmt.Sprint("t", databases.Add(1))
	_, err = pg.Admin.Exec("CREATE DATABASE " + name)
	check(t, err)
	return pg, name
}

func urlAt(address, database string) string {
	return "postgres://muster@" + address + "/" + database + "?sslmode=disable"
}

func openDB(t *testing.T, url string) *DB {
	t.Helper()
	d, err := Open(t.Context(), url, nil)
	check(t, err)
	t.Cleanup(func() { d.Close() })
	return d
}

// openRaw opens the database as another program would.
func openRaw(t *testing.T, driver, source string) *sql.DB {
	t.Helper()
	raw, err := sql.Open(driver, source)
	check(t, err)
	t.Cleanup(func() { raw.Close() })
	return raw
}

func auditOnce(t *testing.T, d *DB) error {
	return d.Write(t.Context(), "test", time.Now(), api.SystemCaller, func(x *Tx) error {
		_, err := x.Audit("test", "group/test", Detail{})
		return err
	})
}

func count(t *testing.T, raw *sql.DB, from string) (n int) {
	t.Helper()
	check(t, raw.QueryRow("SELECT count(*) FROM "+from).Scan(&n))
	return n
}
