package controltest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"

	"muster.internal/internal/control/db"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/pgtest"
)

// Cluster is a private PostgreSQL server shared by the test binary. Each test gets its
// own database. Databases are emptied and reused, which is ten times faster than
// creating them.
type Cluster struct {
	*pgtest.Server
	err error // set if the server could not start

	mu      sync.Mutex
	idle    []string           // names of databases available for reuse
	open    map[string]*sql.DB // the tests' direct connections, by database name
	retired map[string]bool    // names of databases that must not be reused
}

var (
	startCluster = sync.OnceValue(newCluster)
	stopCluster  = func() {}
	databases    atomic.Int64
)

// ClusterOrSkip returns the cluster, or skips the test if PostgreSQL is not installed.
func ClusterOrSkip(t testing.TB) *Cluster {
	t.Helper()
	c := startCluster()
	if errors.Is(c.err, pgtest.ErrNoPostgres) {
		t.Skip(c.err)
	} else if c.err != nil {
		t.Fatal(c.err)
	}
	return c
}

// PostgresURL returns the URL of an empty, migrated database, or skips the test. A later test reuses
// the database, so the test may change rows but not the schema.
func PostgresURL(t testing.TB) string {
	t.Helper()
	c := ClusterOrSkip(t)
	name := c.takeIdle()
	if name == "" {
		name = c.Create(t, "migrated")
	} else if err := EmptyDatabase(c.rawDB(name)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { // runs after the test's stores are closed
		c.mu.Lock()
		defer c.mu.Unlock()
		if !c.retired[name] {
			c.idle = append(c.idle, name)
		}
	})
	return c.URL(name)
}

// SecondEngineURL is PostgresURL for a test that also runs on SQLite. It skips the test, unless this
// is a run of "make test-extended" or the package calls MainOnBothEngines.
func SecondEngineURL(t testing.TB) string {
	t.Helper()
	if !alwaysOnBothEngines {
		testbed.Extended(t)
	}
	return PostgresURL(t)
}

// retire keeps later tests from reusing the database at url, and returns its name.
func (c *Cluster) retire(t testing.TB, url string) string {
	name := Must[*pgx.ConnConfig](t)(pgx.ParseConfig(url)).Database
	c.mu.Lock()
	defer c.mu.Unlock()
	c.retired[name] = true
	if direct := c.open[name]; direct != nil {
		direct.SetMaxIdleConns(0) // a database with connections cannot be copied
	}
	return name
}

// takeIdle returns the name of a database that can be reused, or "" if there is none.
func (c *Cluster) takeIdle() (name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.idle); n > 0 {
		name, c.idle = c.idle[n-1], c.idle[:n-1]
	}
	return name
}

// rawDB returns a direct connection to a database. It stays open for the whole test
// binary, because connecting costs more than most tests.
func (c *Cluster) rawDB(name string) *sql.DB {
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

// EmptyDatabase resets a used database to its freshly migrated state.
func EmptyDatabase(db *sql.DB) error {
	// The replica role turns off foreign key checks, so the tables can be emptied in any order.
	text := "BEGIN; SET LOCAL lock_timeout = '30s'; SET LOCAL session_replication_role = replica;"
	for _, table := range append([]string{"master_key", "installation_keys", "last_pass", "recent_writes"}, Tables...) {
		text += "DELETE FROM " + table + ";"
	}
	_, err := db.Exec(text + "INSERT INTO audit_head (id, seq, hash) VALUES (1, 0, '');" +
		"INSERT INTO blueprint_target (id, number, blueprint_id, planning, set_by, reason, seq) VALUES (1, 0, '', true, '', '', 0); COMMIT")
	return err
}

// createTemplate creates the database that the others are copied from. Copying is faster than
// migrating.
func (c *Cluster) createTemplate(ctx context.Context) error {
	if _, err := c.Admin.ExecContext(ctx, "CREATE DATABASE migrated"); err != nil {
		return err
	}
	d, err := db.Open(ctx, c.URL("migrated"), nil)
	if err != nil {
		return err
	}
	return d.Close()
}

// MustExec runs a statement as the server's superuser.
func (c *Cluster) MustExec(t testing.TB, text string) {
	t.Helper()
	if _, err := c.Admin.Exec(text); err != nil {
		t.Fatal(err)
	}
}

func newCluster() *Cluster {
	c := &Cluster{open: map[string]*sql.DB{}, retired: map[string]bool{}}
	if c.Server, c.err = pgtest.Start(); c.err != nil {
		return c
	}
	stopCluster = c.Stop
	c.err = errors.Join(RequirePasswords(c.Server), c.createTemplate(context.Background()))
	return c
}

// RequirePasswords makes the server require a password from every role except the superuser muster.
func RequirePasswords(pg *pgtest.Server) error {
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

// NewPostgresURL is like PostgresURL, but no other test gets the database.
func NewPostgresURL(t testing.TB) string {
	t.Helper()
	c := ClusterOrSkip(t)
	return c.URL(c.Create(t, "migrated"))
}

// Create copies a database, and returns the name of the copy.
func (c *Cluster) Create(t testing.TB, template string) string {
	t.Helper()
	name := fmt.Sprintf("t%d", databases.Add(1))
	c.MustExec(t, "CREATE DATABASE "+name+" TEMPLATE "+template+" STRATEGY file_copy")
	return name
}
