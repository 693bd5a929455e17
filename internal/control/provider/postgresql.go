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
)

// postgresql creates login roles that are members of a group role. Its own credential
// needs CREATEROLE, pg_signal_backend, and membership WITH ADMIN OPTION in the roles it
// grants.
type postgresql struct{ url string }

const (
	connectTimeout     = 5 * time.Second
	disconnectAttempts = 20 // attempts to terminate a revoked role's connections
	disconnectInterval = 100 * time.Millisecond
)

func (p postgresql) connect(ctx context.Context) (*pgx.Conn, error) {
	// pgx would take a part of some malformed passwords for the host, and name it in errors.
	if _, err := db.ParseLocation(p.url); err != nil {
		return nil, fmt.Errorf("cannot use the provider's URL: %w", err)
	}
	conf, err := pgx.ParseConfig(p.url)
	if err != nil {
		return nil, errors.New("cannot parse the provider's URL") // omit err, which may contain the password
	}
	conf.ConnectTimeout = connectTimeout
	return pgx.ConnectConfig(ctx, conf)
}

// lockRole locks the role until the transaction ends. A later revocation sees the
// created role; an earlier one is already recorded in muster's database.
func lockRole(ctx context.Context, t pgx.Tx, role string) error {
	// A replica that freezes must not keep the others from revoking the role.
	if _, err := t.Exec(ctx, "SET LOCAL idle_in_transaction_session_timeout = '5s'"); err != nil {
		return err
	}
	_, err := t.Exec(ctx, "SELECT pg_advisory_xact_lock(hashtextextended($1, 0))", "muster grant "+role)
	return err
}

// roleExists reports whether a role exists.
func roleExists(ctx context.Context, t pgx.Tx, role string) (exists bool, err error) {
	err = t.QueryRow(ctx, "SELECT EXISTS (SELECT 1 FROM pg_roles WHERE rolname = $1)", role).Scan(&exists)
	return exists, err
}

// Create implements Provider. It sends only the password's SCRAM verifier, which is
// what PostgreSQL stores.
func (p postgresql) Create(ctx context.Context, r Role, stillWanted func(context.Context) error) error {
	c, err := p.connect(ctx)
	if err != nil {
		return err
	}
	defer c.Close(context.WithoutCancel(ctx))
	verifier, err := scramVerifier(r.Password)
	if err != nil {
		return err
	}
	name, group := pgx.Identifier{r.Name}.Sanitize(), pgx.Identifier{r.MemberOf}.Sanitize()
	return pgx.BeginFunc(ctx, c, func(t pgx.Tx) error {
		if err := lockRole(ctx, t, r.Name); err != nil {
			return err
		}
		if err := stillWanted(ctx); err != nil {
			return err
		}
		exists, err := roleExists(ctx, t, r.Name)
		if err != nil {
			return err
		}
		verb := "CREATE"
		if exists {
			verb = "ALTER"
		}
		// CREATE ROLE and ALTER ROLE take no parameters. A verifier contains only
		// letters, digits and $ : + / =.
		if _, err := t.Exec(ctx, fmt.Sprintf("%s ROLE %s WITH LOGIN NOSUPERUSER NOCREATEDB NOCREATEROLE PASSWORD '%s'", verb, name, verifier)); err != nil {
			return err
		}
		_, err = t.Exec(ctx, fmt.Sprintf("GRANT %s TO %s", group, name))
		return err
	})
}

// Revoke implements Provider. It removes the role's login and membership, terminates
// its connections and drops it. A role that owns objects remains, without privileges.
func (p postgresql) Revoke(ctx context.Context, r Role) error {
	c, err := p.connect(ctx)
	if err != nil {
		return err
	}
	defer c.Close(context.WithoutCancel(ctx))
	name, group := pgx.Identifier{r.Name}.Sanitize(), pgx.Identifier{r.MemberOf}.Sanitize()
	exists := false
	if err := pgx.BeginFunc(ctx, c, func(t pgx.Tx) (err error) {
		if err := lockRole(ctx, t, r.Name); err != nil {
			return err
		}
		if exists, err = roleExists(ctx, t, r.Name); err != nil || !exists {
			return err
		}
		_, err = t.Exec(ctx, "ALTER ROLE "+name+" WITH NOLOGIN PASSWORD NULL")
		return err
	}); err != nil || !exists {
		return err
	}
	if _, err := c.Exec(ctx, fmt.Sprintf("REVOKE %s FROM %s", group, name)); err != nil && !isUndefinedRole(err) {
		return err
	}
	if err := disconnect(ctx, c, r.Name); err != nil {
		return err
	}
	if _, err := c.Exec(ctx, "DROP ROLE "+name); err != nil && !hasDependents(err) && !isUndefinedRole(err) {
		return err
	}
	return nil
}

// disconnect terminates a role's connections until none remain. It loops because a
// connection may have authenticated just before login was disabled.
func disconnect(ctx context.Context, c *pgx.Conn, role string) error {
	for range disconnectAttempts {
		left := 0
		if err := c.QueryRow(ctx, "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = $1", role).Scan(&left); err != nil {
			return err
		}
		if left == 0 {
			return nil
		}
		select {
		case <-time.After(disconnectInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return fmt.Errorf("role %s can no longer log in, but one of its connections could not be terminated", role)
}

// isUndefinedRole reports whether err means that the role or its group role does not
// exist.
func isUndefinedRole(err error) bool { return sqlState(err) == "42704" }

// hasDependents reports whether err means that database objects depend on the role
// (PostgreSQL, Appendix A: dependent_objects_still_exist).
func hasDependents(err error) bool { return sqlState(err) == "2BP01" }

func sqlState(err error) string {
	var p *pgconn.PgError
	if errors.As(err, &p) {
		return p.Code
	}
	return ""
}

// scramVerifier returns the verifier that PostgreSQL stores for a password (RFC 5803),
// which keeps the password out of statements and statement logs. Our passwords are
// alphanumeric, so SASLprep (RFC 4013) does not change them.
func scramVerifier(password string) (string, error) {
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
