package fleet

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/store"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/pgtest"
)

// cluster is a private PostgreSQL server shared by the test binary. Each test gets its
// own database. Databases are emptied and reused, which is ten times faster than
// creating them.
type cluster struct {
	*pgtest.Server
	err error // set if the server could not start

	mu   sync.Mutex
	idle []string           // names of databases available for reuse
	open map[string]*sql.DB // the tests' direct connections, by database name
}

var (
	startCluster = sync.OnceValue(newCluster)
	stopCluster  = func() {}
	databases    atomic.Int64
)

func TestMain(m *testing.M) {
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	code := m.Run()
	stopCluster()
	os.Exit(code)
}

func clusterOrSkip(t testing.TB) *cluster {
	t.Helper()
	c := startCluster()
	if errors.Is(c.err, pgtest.ErrNoPostgres) {
		t.Skip(c.err)
	} else if c.err != nil {
		t.Fatal(c.err)
	}
	return c
}

// postgresURL returns the URL of an empty, migrated database, or skips the test.
func postgresURL(t testing.TB) string {
	t.Helper()
	c := clusterOrSkip(t)
	name := c.takeIdle()
	if name == "" {
		name = fmt.Sprintf("t%d", databases.Add(1))
		c.mustExec(t, "CREATE DATABASE "+name+" TEMPLATE migrated STRATEGY file_copy")
	} else if err := emptyDatabase(c.rawDB(name)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { // runs after the test's stores are closed
		c.mu.Lock()
		defer c.mu.Unlock()
		c.idle = append(c.idle, name)
	})
	return c.URL(name)
}

func (c *cluster) takeIdle() (name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.idle); n > 0 {
		name, c.idle = c.idle[n-1], c.idle[:n-1]
	}
	return name
}

// rawDB returns a direct connection to a database. It stays open for the whole test
// binary, because connecting costs more than most tests.
func (c *cluster) rawDB(name string) *sql.DB {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open[name] == nil {
		db, err := sql.Open("pgx", c.URL(name))
		if err != nil {
			panic(err) // the URL is generated, so it is valid
		}
		db.SetMaxOpenConns(2)
		c.open[name] = db
	}
	return c.open[name]
}

// emptyDatabase resets a used database to its freshly migrated state.
func emptyDatabase(db *sql.DB) error {
	text := "BEGIN; SET LOCAL lock_timeout = '30s'; SET LOCAL session_replication_role = replica;"
	for _, table := range append([]string{"master_key", "installation_keys"}, tables...) {
		text += "DELETE FROM " + table + ";"
	}
	_, err := db.Exec(text + "INSERT INTO audit_head (id, seq, hash) VALUES (1, 0, '');" +
		"INSERT INTO blueprint_target (id, number, blueprint_id, planning, set_by, reason, seq) VALUES (1, 0, '', true, '', '', 0); COMMIT")
	return err
}

// createTemplate creates the database that the others are copied from. Copying is faster than
// migrating.
func (c *cluster) createTemplate(ctx context.Context) error {
	if _, err := c.Admin.ExecContext(ctx, "CREATE DATABASE migrated"); err != nil {
		return err
	}
	s, err := Open(ctx, store.Options{URL: c.URL("migrated"), MasterKey: masterKey})
	if err != nil {
		return err
	}
	return s.Close()
}

func (c *cluster) mustExec(t testing.TB, text string) {
	t.Helper()
	if _, err := c.Admin.Exec(text); err != nil {
		t.Fatal(err)
	}
}

func newCluster() *cluster {
	c := &cluster{open: map[string]*sql.DB{}}
	if c.Server, c.err = pgtest.Start(); c.err == nil {
		stopCluster, c.err = c.Stop, c.createTemplate(context.Background())
	}
	return c
}

// TestReusedDatabaseIsEmpty checks that a reused PostgreSQL database keeps nothing
// from the previous test.
func TestReusedDatabaseIsEmpty(t *testing.T) {
	s := openFleet(t, emptyPostgres(t))
	db := rawDB(t, s)
	want := dumpDB(t, db)
	fillAllTables(t, s)
	if err := emptyDatabase(db); err != nil {
		t.Fatal(err)
	}
	if have := dumpDB(t, db); have != want {
		t.Errorf("left behind:\n%s\nwant\n%s", have, want)
	}
	rows, err := db.Query(`SELECT tablename FROM pg_tables WHERE schemaname = 'public' AND tablename NOT IN ('goose_db_version', 'master_key', 'installation_keys')`)
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	for rows.Next() {
		var table string
		if err := rows.Scan(&table); err != nil {
			t.Fatal(err)
		}
		if !slices.Contains(tables, table) {
			t.Errorf("table %s is missing from the list of tables that are emptied, dumped and compared", table)
		}
	}
	if err := rows.Err(); err != nil {
		t.Fatal(err)
	}
}
