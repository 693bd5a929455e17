package db

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	_ "embed"
	"errors"
	"fmt"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// Each replica can have its own PostgreSQL login, so that one replica's access can be revoked without
// affecting the others. Only the replica knows its password: the database stores a SCRAM verifier, in
// a catalog that muster cannot read.

// loginPrefix begins the name of every replica's own PostgreSQL login.
const loginPrefix = "muster_replica_"

//go:embed postgres_logins.sql
var loginsSQL string

// NewLoginName returns an unused name for a replica's login.
func NewLoginName() string { return loginPrefix + strings.ToLower(rand.Text()[:12]) }

// OwnLogin returns the PostgreSQL login of this process if it is a replica's own login, which
// DisableLogin can revoke. Otherwise it returns "".
func (d *DB) OwnLogin() string {
	if p, is := d.engine.(*postgres); is {
		return replicaLogin(p.monitor.config)
	}
	return ""
}

// ReplicaLogin returns the PostgreSQL user in l if it is a replica's own login, and otherwise "". It is
// like DB.OwnLogin, but works before the database is opened.
func (l Location) ReplicaLogin() string {
	if l.postgres == nil {
		return ""
	}
	return replicaLogin(l.postgres.ConnConfig)
}

func replicaLogin(config *pgx.ConnConfig) string {
	if strings.HasPrefix(config.User, loginPrefix) {
		return config.User
	}
	return ""
}

// Prepare connects to adminURL as an administrator, creates a database and its owner unless they
// exist, and lets the owner manage replicas' logins. It then creates or updates the login for the
// named machine, and returns a connection URL with that login and the given password. The argument
// verifier must be the SCRAM verifier of that password.
func Prepare(ctx context.Context, adminURL, database, machine, password, verifier string) (string, error) {
	at, err := ParseLocation(adminURL)
	if err != nil {
		return "", err
	} else if at.postgres == nil {
		return "", errors.New("the server must be a PostgreSQL connection string")
	}
	config := at.postgres.ConnConfig
	config.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsPrimary
	primary := ""
	if err := withConnection(ctx, config, func(c *pgx.Conn) error {
		primary = c.PgConn().Conn().RemoteAddr().String()
		return createDatabase(ctx, c, database)
	}); err != nil {
		return "", fmt.Errorf("cannot create the database %s: %w", database, explainConnectError(err))
	}
	// Try the primary first: pgx gives up at a standby that does not have the database or the login
	// yet.
	orderHosts(ctx, config, primary, false)
	config.Database = database
	var login string
	if err := withConnection(ctx, config, func(c *pgx.Conn) error {
		var owner string
		var superuser bool
		var id uint32
		const ownerSQL = `
SELECT rolname, rolsuper, d.oid
FROM pg_database d JOIN pg_roles r ON r.oid = datdba
WHERE datname = current_database()`
		if err := c.QueryRow(ctx, ownerSQL).Scan(&owner, &superuser, &id); err != nil {
			return err
		}
		if superuser {
			return fmt.Errorf("it belongs to the superuser %s, which every replica would become; give it an owner of its own", owner)
		}
		if _, err := c.Exec(ctx, strings.ReplaceAll(loginsSQL, "@OWNER@", pgx.Identifier{owner}.Sanitize())); err != nil {
			return err
		}
		// The name includes the database's OID, because roles are shared by all databases of a server
		// and survive when a database is dropped.
		login = fmt.Sprintf("%s%.8x", loginPrefix, sha256.Sum256(fmt.Appendf(nil, "%d %s", id, machine)))
		_, err := c.Exec(ctx, setLoginSQL, login, verifier)
		return err
	}); err != nil {
		return "", fmt.Errorf("cannot prepare the database %s: %w", database, err)
	}
	u := loginURL(config, url.UserPassword(login, password), database)
	return u.String(), nil
}

func withConnection(ctx context.Context, config *pgx.ConnConfig, f func(*pgx.Conn) error) error {
	c, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return err
	}
	defer c.Close(ctx)
	return f(c)
}

// createDatabase creates a database that only the role of the same name can use. It does nothing if
// the database exists.
func createDatabase(ctx context.Context, c *pgx.Conn, database string) error {
	var hasDatabase, hasRole bool
	const existsSQL = `
SELECT EXISTS (SELECT FROM pg_database WHERE datname = $1), EXISTS (SELECT FROM pg_roles WHERE rolname = $1)`
	if err := c.QueryRow(ctx, existsSQL, database).Scan(&hasDatabase, &hasRole); err != nil {
		return err
	}
	if hasDatabase {
		return nil
	}
	name := pgx.Identifier{database}.Sanitize()
	statements := []string{
		"CREATE ROLE " + name,
		"CREATE DATABASE " + name + " OWNER " + name,
		"REVOKE ALL ON DATABASE " + name + " FROM PUBLIC",
	}
	if hasRole {
		statements = statements[1:] // skip CREATE ROLE
	}
	for _, text := range statements {
		if _, err := c.Exec(ctx, text); err != nil {
			return err
		}
	}
	return nil
}

// These statements are not made by Define, because they run only on PostgreSQL.
const (
	setLoginSQL  = `SELECT muster_logins.set_login($1, $2)`
	hasLoginsSQL = `SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'muster_logins')`
	endLoginSQL  = `SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = $1`
	// becomeOwnerSQL switches to the role that owns the database, so that the tables which a replica
	// creates do not belong to that replica's login.
	becomeOwnerSQL = `SELECT set_config('role', pg_get_userbyid(datdba), false) FROM pg_database WHERE datname = current_database()`
)

// HasLogins reports whether the database was set up by Prepare.
func (d *DB) HasLogins(ctx context.Context) (has bool, err error) {
	if !d.Shared() {
		return false, nil
	}
	err = d.readPool.QueryRowContext(ctx, hasLoginsSQL).Scan(&has)
	return has, d.publicError("looking for the replicas' logins", err)
}

// SetLogin creates a replica's login, or changes its password, using a SCRAM verifier. It runs in the
// transaction that grants the login, so that it cannot undo a concurrent revocation.
func (t *Tx) SetLogin(login, verifier string) error {
	t.wrote = true
	_, err := t.conn.conn.sql.ExecContext(t.ctx, setLoginSQL, login, verifier)
	return t.conn.recordError(err)
}

// DisableLogin revokes a replica's login. It returns once the login can no longer connect and has no
// session on the primary. It also ends the login's sessions on the standbys that it can reach.
func (d *DB) DisableLogin(ctx context.Context, login string) error {
	hasLogins, err := d.HasLogins(ctx)
	if err != nil {
		return err
	}
	if !hasLogins {
		return nil // for example, the database was restored to a server that Prepare has not set up
	}
	// A NULL verifier disables the login.
	if _, err := d.readPool.ExecContext(ctx, setLoginSQL, login, nil); err != nil {
		return err
	}
	if _, err := d.readPool.ExecContext(ctx, endLoginSQL, login); err != nil {
		return err
	}
	// A session that is still starting does not show its user yet. Wait for such sessions, and then end
	// the login's sessions again until none is left.
	if err := SettleStartingSessions(ctx, func(sql, arg string) pgx.Row { return d.readPool.QueryRowContext(ctx, sql, arg) }); err != nil {
		return fmt.Errorf("a session of %s may remain: %w", login, err)
	}
	for left := 1; left > 0; {
		if err := ctxtime.Sleep(ctx, 100*time.Millisecond); err != nil {
			return fmt.Errorf("a session of %s has not ended: %w", login, err)
		}
		if err := d.readPool.QueryRowContext(ctx, endLoginSQL, login).Scan(&left); err != nil {
			return err
		}
	}
	d.engine.(*postgres).monitor.endSessionsEverywhere(ctx, login)
	return nil
}

// endSessionsEverywhere ends a login's sessions on every configured server, including standbys. It
// ignores failures, because a standby on an expunged node may never answer.
func (m *monitor) endSessionsEverywhere(ctx context.Context, login string) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	m.mu.Lock()
	target := m.target
	m.mu.Unlock()
	var all sync.WaitGroup
	for _, s := range servers(&target.Config) {
		config := target.Copy()
		config.Host, config.Port, config.TLSConfig = s.Host, s.Port, s.TLSConfig
		config.Fallbacks, config.ValidateConnect = nil, nil // connect to this server even if it is a standby
		safego.Go(&all, func() {
			_ = withConnection(ctx, config, func(c *pgx.Conn) error {
				// End the sessions twice, because one that is still starting does not show its user yet.
				_, firstErr := c.Exec(ctx, endLoginSQL, login)
				settleErr := SettleStartingSessions(ctx, func(sql, arg string) pgx.Row { return c.QueryRow(ctx, sql, arg) })
				_, lastErr := c.Exec(ctx, endLoginSQL, login)
				return errors.Join(firstErr, settleErr, lastErr)
			})
		})
	}
	all.Wait()
}
