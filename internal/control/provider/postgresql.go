package provider

import (
	"context"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"muster.internal/internal/control/db"
	"muster.internal/internal/sys/safego"
)

// postgresql creates login roles that are members of a group role. Its own credential
// needs CREATEROLE, pg_signal_backend, and membership WITH ADMIN OPTION in the roles it
// grants.
type postgresql struct {
	url      string
	hosts    []string // HOST:PORT
	database string
}

func quote(name string) string { return pgx.Identifier{name}.Sanitize() }

// Check implements Provider. The rules for granting a role depend on PostgreSQL's version, so
// Check creates a role and grants it the given roles, in a transaction that it rolls back.
func (p postgresql) Check(ctx context.Context, roles []string) error {
	return p.withServers(ctx, func(primaries, _ []server) error {
		t, err := primaries[0].Begin(ctx)
		if err != nil {
			return err
		}
		defer t.Rollback(ctx)
		probe := quote(probeName())
		if _, err := t.Exec(ctx, "CREATE ROLE "+probe); isDenied(err) {
			return errors.New("its user lacks CREATEROLE; run ALTER ROLE ... CREATEROLE")
		} else if err != nil {
			return err
		}
		canSignal := false
		if err := t.QueryRow(ctx, "SELECT pg_has_role('pg_signal_backend', 'USAGE')").Scan(&canSignal); err != nil {
			return err
		}
		if !canSignal {
			return errors.New("its user lacks pg_signal_backend, and could not end sessions; grant it that role")
		}
		for _, role := range roles {
			switch _, err := t.Exec(ctx, "GRANT "+quote(role)+" TO "+probe); {
			case isUndefinedRole(err):
				return fmt.Errorf("role %q does not exist; create it with CREATE ROLE", role)
			case isDenied(err):
				return fmt.Errorf("its user may not grant role %q; run GRANT %s TO ... WITH ADMIN OPTION", role, quote(role))
			case err != nil:
				return err
			}
			if err := checkRevocable(ctx, t, role); err != nil {
				return err
			}
		}
		return nil
	})
}

// checkRevocable returns an error if a member of the given role could give itself another login, which would outlast a
// revocation. With SET ROLE, a member can act as any role that it belongs to. It could then set the password
// of a role that has LOGIN, or create a new role.
func checkRevocable(ctx context.Context, t pgx.Tx, role string) error {
	var name, attribute string
	err := t.QueryRow(ctx, `
SELECT rolname, CASE WHEN rolsuper THEN 'SUPERUSER' WHEN rolcreaterole THEN 'CREATEROLE' ELSE 'LOGIN' END FROM pg_roles
WHERE (rolsuper OR rolcreaterole OR rolcanlogin) AND pg_has_role($1::name, oid, 'MEMBER')
ORDER BY rolname <> $1::name, rolname LIMIT 1`, role).Scan(&name, &attribute)
	if err != nil {
		return ignore(pgx.ErrNoRows, err)
	}
	return fmt.Errorf("a node with role %q could keep access after its revocation, because it can act as %q, which has %s; "+
		"grant the privileges to a role without that attribute", role, name, attribute)
}

// Exists implements Provider.
func (p postgresql) Exists(ctx context.Context, name string) (exists bool, err error) {
	err = p.withPrimary(ctx, func(c *pgx.Conn) error {
		exists, _, err = readRole(ctx, c, name)
		return err
	})
	return exists, err
}

func readRole(ctx context.Context, c *pgx.Conn, name string) (exists, canLogIn bool, err error) {
	err = c.QueryRow(ctx, "SELECT rolcanlogin FROM pg_roles WHERE rolname = $1", name).Scan(&canLogIn)
	return err == nil, canLogIn, ignore(pgx.ErrNoRows, err)
}

// Create implements Provider. It sends only the password's SCRAM verifier, which is
// what PostgreSQL stores.
func (p postgresql) Create(ctx context.Context, r Role, stillWanted func(context.Context) error) (string, error) {
	verifier, err := PostgreSQLVerifier(r.Secret)
	if err != nil {
		return "", err
	}
	return r.Secret, p.withPrimary(ctx, func(c *pgx.Conn) error {
		exists, _, err := readRole(ctx, c, r.Name)
		if err != nil {
			return err
		}
		verb := "CREATE"
		if exists {
			verb = "ALTER"
		}
		return pgx.BeginFunc(ctx, c, func(t pgx.Tx) error {
			// The timeout keeps a frozen replica of musterd from holding the role's lock. PostgreSQL allows no
			// parameters in these statements. Inserting the verifier is safe, because it contains only letters,
			// digits and $ : + / =.
			statements := fmt.Sprintf("SET LOCAL idle_in_transaction_session_timeout = '5s'; "+
				"%s ROLE %s WITH LOGIN PASSWORD '%s'; GRANT %s TO %[2]s",
				verb, quote(r.Name), verifier, quote(r.MemberOf))
			if _, err := t.Exec(ctx, statements); err != nil {
				return err
			}
			// The group role may have gained attributes since Check.
			if err := checkRevocable(ctx, t, r.MemberOf); err != nil {
				return err
			}
			// Commit only if the account is still waiting to be created. This transaction holds the role's
			// lock, so no other attempt to create the role can succeed before it ends. A node gets the
			// password only after a successful attempt, so it cannot have the password yet. Even if the
			// account is revoked between this check and the commit, the commit gives the node no access.
			return stillWanted(ctx)
		})
	})
}

// Revoke implements Provider. It removes the role's login and membership, terminates its
// sessions on every server, and drops it. A role that owns objects remains, without privileges.
func (p postgresql) Revoke(ctx context.Context, r Role) error {
	exists := false
	if err := p.withServers(ctx, func(primaries, standbys []server) error {
		var failures []error
		for _, s := range primaries {
			found, err := disable(ctx, s, r)
			exists = exists || found
			failures = append(failures, s.wrapError(err))
		}
		standbysErr := eachServer(standbys, func(s server) error { return disconnect(ctx, s.Conn, r.Name, exists) })
		return errors.Join(append(failures, standbysErr)...)
	}); err != nil {
		return err
	}
	if !exists {
		return nil
	}
	// The role is dropped last, because the sessions of a dropped role cannot be found by its name.
	return p.withPrimary(ctx, func(c *pgx.Conn) error {
		if _, err := c.Exec(ctx, "DROP ROLE IF EXISTS "+quote(r.Name)); err != nil && !hasDependents(err) {
			return err
		}
		return nil
	})
}

// disable ends a role's access at a primary, and reports whether the role exists.
func disable(ctx context.Context, s server, r Role) (bool, error) {
	exists, _, err := readRole(ctx, s.Conn, r.Name)
	if err != nil {
		return false, err
	}
	if !exists {
		return false, nil
	}

	// A node can lock its own role, by changing its password in a transaction that it leaves
	// open. So while ALTER ROLE waits for that lock, a second connection terminates the node's sessions.
	second, err := pgx.ConnectConfig(ctx, s.Config())
	if err != nil {
		return true, err
	}
	defer second.Close(ctx)
	altered := make(chan error, 1)
	safego.Go(nil, func() {
		altered <- safego.Call(func() error {
			_, err := s.Exec(ctx, "ALTER ROLE "+quote(r.Name)+" WITH NOLOGIN PASSWORD NULL")
			return err
		})
	})
	for waiting := true; waiting; {
		select {
		case err = <-altered:
			waiting = false
		case <-time.After(pollInterval):
			_, _ = terminate(ctx, second, r.Name) // if this fails, disconnect fails below too
		}
	}

	disconnectErr := disconnect(ctx, s.Conn, r.Name, false)
	if err := errors.Join(err, disconnectErr); err != nil {
		return true, err
	}
	if _, err := s.Exec(ctx, "REVOKE "+quote(r.MemberOf)+" FROM "+quote(r.Name)); err != nil && !isUndefinedRole(err) {
		return true, err
	}
	return true, nil
}

func terminate(ctx context.Context, c *pgx.Conn, role string) (sessions int, err error) {
	err = c.QueryRow(ctx, "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = $1", role).Scan(&sessions)
	return sessions, err
}

// disconnect terminates a role's sessions on one server, until the role has none and cannot log in. If
// existsOnPrimary is set, a standby that lacks the role has not replayed the role's creation yet, so
// disconnect also waits for the role to appear.
func disconnect(ctx context.Context, c *pgx.Conn, role string, existsOnPrimary bool) error {
	timeout := fmt.Errorf("role %s can still log in or has a session; if this is a standby, check its replication", role)
	lockedOut := func() (bool, error) {
		exists, canLogIn, err := readRole(ctx, c, role)
		if err != nil {
			return false, err
		}
		sessions, err := terminate(ctx, c, role)
		isBehind := existsOnPrimary && !exists
		return sessions == 0 && !canLogIn && !isBehind, err
	}
	if err := poll(ctx, timeout, lockedOut); err != nil {
		return err
	}
	// A session that is still starting does not show its role in pg_stat_activity yet. Wait until all such
	// sessions have started, and then terminate the role's sessions once more.
	if err := db.SettleStartingSessions(ctx, func(sql, arg string) pgx.Row { return c.QueryRow(ctx, sql, arg) }); err != nil {
		return err
	}
	return poll(ctx, timeout, lockedOut)
}

// isDenied reports whether err means that a privilege is missing.
func isDenied(err error) bool { return sqlState(err) == "42501" }

// isUndefinedRole reports whether err means that the role or its group role does not
// exist.
func isUndefinedRole(err error) bool { return sqlState(err) == "42704" }

// hasDependents reports whether err means that database objects depend on the role
// (PostgreSQL, Appendix A: dependent_objects_still_exist).
func hasDependents(err error) bool { return sqlState(err) == "2BP01" }

func sqlState(err error) string {
	if p, ok := errors.AsType[*pgconn.PgError](err); ok {
		return p.Code
	}
	return ""
}

// PostgreSQLVerifier returns the SCRAM verifier that PostgreSQL stores for a password (RFC 5803),
// which keeps the password out of statements and statement logs. The password must be
// alphanumeric, so that SASLprep (RFC 4013) would not change it.
func PostgreSQLVerifier(password string) (string, error) {
	const rounds = 4096
	salt := make([]byte, 16)
	rand.Read(salt)
	salted, err := pbkdf2.Key(sha256.New, password, salt, rounds, sha256.Size)
	if err != nil {
		return "", err
	}
	mac := func(text string) []byte {
		m := hmac.New(sha256.New, salted)
		m.Write([]byte(text))
		return m.Sum(nil)
	}
	stored := sha256.Sum256(mac("Client Key"))
	b64 := base64.StdEncoding.EncodeToString
	return fmt.Sprintf("SCRAM-SHA-256$%d:%s$%s:%s", rounds, b64(salt), b64(stored[:]), b64(mac("Server Key"))), nil
}
