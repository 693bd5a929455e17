package db

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

var errSharedSessions = errors.New("the connection pooler is in transaction or statement mode, but muster needs session mode " +
	"for its prepared statements, settings and locks; set pool_mode = session for this database, or connect to PostgreSQL directly")

// probeTimeout limits checkOwnSessions once its first connection is open. Without it, the check would
// wait indefinitely for a pooler that has no free session.
const probeTimeout = 15 * time.Second

// checkOwnSessions fails if a connection pooler lets several clients share one server session. A
// pooler does not reveal its mode, so two connections compare the IDs of the server processes that
// answer them. The two connections prepare no statements and change no settings, not even
// application_name, because other clients of the pooler would inherit those.
func checkOwnSessions(ctx context.Context, config *pgconn.Config) error {
	config = config.Copy()
	delete(config.RuntimeParams, "application_name")
	first, err := pgconn.ConnectConfig(ctx, config)
	if err != nil {
		return explainConnectError(err)
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	defer first.Close(ctx)
	pid, err := backendPID(ctx, first)
	if err != nil {
		return err
	}
	if pid == int64(first.PID()) {
		// The process ID announced at login is the real one, so there is no pooler. A pooler would have
		// announced a made-up ID.
		return nil
	}
	err = compareWithSecondSession(ctx, config, first)
	if err != nil && err != errSharedSessions {
		return fmt.Errorf("the connection pooler does not serve a second session; check its pool size: %w", err)
	}
	return err
}

// compareWithSecondSession opens a second connection, and returns errSharedSessions unless each of
// the two is always answered by a server process of its own. Alternating between the connections
// exposes a pooler that reuses the last session. Asking twice in a row exposes a pooler that
// rotates through its sessions.
func compareWithSecondSession(ctx context.Context, config *pgconn.Config, first *pgconn.PgConn) error {
	second, err := pgconn.ConnectConfig(ctx, config)
	if err != nil {
		return err
	}
	defer second.Close(ctx)
	owners := map[int64]*pgconn.PgConn{} // the connection that each server process answered first, by process ID
	for range 4 {
		for _, c := range []*pgconn.PgConn{first, first, second, second} {
			pid, err := backendPID(ctx, c)
			if err != nil {
				return err
			}
			if owners[pid] == nil {
				owners[pid] = c
			}
			if owners[pid] != c || len(owners) > 2 {
				return errSharedSessions
			}
		}
	}
	return nil
}

// backendPID returns the ID of the server process that answers c.
func backendPID(ctx context.Context, c *pgconn.PgConn) (int64, error) {
	results, err := c.Exec(ctx, "SELECT pg_backend_pid()").ReadAll()
	if err != nil {
		return 0, err
	}
	if len(results) != 1 || len(results[0].Rows) != 1 {
		return 0, errors.New("the server did not return its process ID")
	}
	return strconv.ParseInt(string(results[0].Rows[0][0]), 10, 64)
}
