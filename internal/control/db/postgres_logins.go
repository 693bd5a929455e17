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

// Each replica can have a login of its own, so that it can be revoked alone. Only the replica knows
// its password: the database has a verifier, in a catalog that muster cannot read.

// loginPrefix begins the name of every such login.
const loginPrefix = "muster_replica_"

//go:embed postgres_logins.sql
var loginsSQL string

// NewLoginName returns an unused name for a replica's login.
func NewLoginName() string { return loginPrefix + strings.ToLower(rand.Text()[:12]) }

// OwnLogin returns the login of this process if it is one that DisableLogin can end, or "".
func (d *DB) OwnLogin() string {
	if p, is := d.engine.(*postgres); is {
		return replicaLogin(p.monitor.config)
	}
	return ""
}

// ReplicaLogin returns what OwnLogin will return once the database is open.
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
// exist, and lets the owner manage logins. It returns the URL of the machine's login, whose
// password it replaces with this one.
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
		return "", fmt.Errorf("cannot create the database %s: %w", database, hideRejectedSetting(err))
	}
	preferHost(ctx, config, primary) // pgx gives up at a standby that lacks the database or the login
	config.Database = database
	var login string
	if err := withConnection(ctx, config, func(c *pgx.Conn) error {
		var owner string
		var superuser bool
		var id uint32
		if err := c.QueryRow(ctx, `SELECT rolname, rolsuper, d.oid FROM pg_database d JOIN pg_roles r ON r.oid = datdba WHERE datname = current_database()`).Scan(&owner, &superuser, &id); err != nil {
			return err
		} else if superuser {
			return fmt.Errorf("it belongs to the superuser %s, which every replica would become; give it an owner of its own", owner)
		}
		if _, err := c.Exec(ctx, strings.ReplaceAll(loginsSQL, "@OWNER@", pgx.Identifier{owner}.Sanitize())); err != nil {
			return err
		}
		// Roles are shared by all databases of a server, and outlast them.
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

// createDatabase creates a database that only a role of the same name can use, unless it exists.
func createDatabase(ctx context.Context, c *pgx.Conn, database string) error {
	var hasDatabase, hasRole bool
	if err := c.QueryRow(ctx, `SELECT EXISTS (SELECT FROM pg_database WHERE datname = $1), EXISTS (SELECT FROM pg_roles WHERE rolname = $1)`, database).Scan(&hasDatabase, &hasRole); err != nil || hasDatabase {
		return err
	}
	name := pgx.Identifier{database}.Sanitize()
	statements := []string{"CREATE ROLE " + name, "CREATE DATABASE " + name + " OWNER " + name, "REVOKE ALL ON DATABASE " + name + " FROM PUBLIC"}
	if hasRole {
		statements = statements[1:]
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
	// Tables that a replica creates must not belong to its login.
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

// SetLogin creates a login, or changes its password to the one with this SCRAM verifier. As part of
// the transaction that decides it, it cannot overtake a revocation.
func (t *Tx) SetLogin(login, verifier string) error {
	t.wrote = true
	_, err := t.conn.conn.sql.ExecContext(t.ctx, setLoginSQL, login, verifier)
	return t.conn.recordError(err)
}

// DisableLogin returns once a login can no longer connect and has no session on the primary. It
// also ends its sessions on the standbys that it can reach.
func (d *DB) DisableLogin(ctx context.Context, login string) error {
	if has, err := d.HasLogins(ctx); !has { // as after a restore to another server
		return err
	}
	if _, err := d.readPool.ExecContext(ctx, setLoginSQL, login, nil); err != nil {
		return err
	}
	if _, err := d.readPool.ExecContext(ctx, endLoginSQL, login); err != nil {
		return err
	}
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

// endSessionsEverywhere ignores failures: the standby of an expunged node may never answer.
func (m *monitor) endSessionsEverywhere(ctx context.Context, login string) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	m.mu.Lock()
	target := m.target
	m.mu.Unlock()
	var all sync.WaitGroup
	for _, s := range servers(&target.Config) {
		config := target.Copy()
		config.Host, config.Port, config.TLSConfig, config.Fallbacks, config.ValidateConnect = s.Host, s.Port, s.TLSConfig, nil, nil
		safego.Go(&all, func() {
			_ = withConnection(ctx, config, func(c *pgx.Conn) error {
				_, first := c.Exec(ctx, endLoginSQL, login)
				settled := SettleStartingSessions(ctx, func(sql, arg string) pgx.Row { return c.QueryRow(ctx, sql, arg) })
				_, last := c.Exec(ctx, endLoginSQL, login)
				return errors.Join(first, settled, last)
			})
		})
	}
	all.Wait()
}
