package control_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/store"
	"muster.internal/internal/testbed/pgtest"
)

// postgresURL creates an empty, migrated database in a private cluster. It skips the
// test if PostgreSQL is not installed or not selected.
func postgresURL(t testing.TB) string {
	t.Helper()
	pg, err := cluster()
	if errors.Is(err, pgtest.ErrNoPostgres) {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	name := fmt.Sprintf("t%d", databases.Add(1))
	if _, err := pg.Admin.Exec("CREATE DATABASE " + name + " TEMPLATE migrated STRATEGY file_copy"); err != nil {
		t.Fatal(err)
	}
	return pg.URL(name)
}

// createTemplate migrates a database and removes its master key check, so that tests
// can copy it instead of migrating their own.
func createTemplate(driver, url string) error {
	s, err := fleet.Open(context.Background(), store.Options{URL: url, MasterKey: make([]byte, 32)})
	if err != nil {
		return err
	}
	if err := s.Close(); err != nil {
		return err
	}
	db, err := sql.Open(driver, url)
	if err != nil {
		return err
	}
	_, err = db.Exec("DELETE FROM master_key")
	return errors.Join(err, db.Close())
}

// migratedSQLite returns the contents of an empty, migrated SQLite file.
var migratedSQLite = sync.OnceValues(func() ([]byte, error) {
	dir, err := os.MkdirTemp("", "muster-control-sqlite")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	file := filepath.Join(dir, "muster.db")
	if err := createTemplate("sqlite", file); err != nil {
		return nil, err
	}
	return os.ReadFile(file)
})

var (
	databases   atomic.Int64
	stopCluster = func() {}
)

var cluster = sync.OnceValues(func() (*pgtest.Server, error) {
	pg, err := pgtest.Start()
	if err != nil {
		return nil, err
	}
	stopCluster = pg.Stop
	if err := requirePasswords(pg); err != nil {
		return nil, err
	}
	if _, err := pg.Admin.Exec("CREATE DATABASE migrated"); err != nil {
		return nil, err
	}
	return pg, createTemplate("pgx", pg.URL("migrated"))
})

// requirePasswords makes the server require a password from everyone except its owner.
func requirePasswords(pg *pgtest.Server) error {
	file := ""
	if err := pg.Admin.QueryRow("SHOW hba_file").Scan(&file); err != nil {
		return err
	}
	rules := "local all muster trust\nhost replication muster all trust\nhost all muster all trust\nhost all all all scram-sha-256\n"
	if err := os.WriteFile(file, []byte(rules), 0o600); err != nil {
		return err
	}
	_, err := pg.Admin.Exec("SELECT pg_reload_conf()")
	return err
}
