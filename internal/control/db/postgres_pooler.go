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

// probeTimeout limits checkOwnSessions after its first connection. A full pool makes clients wait.
const probeTimeout = 15 * time.Second

// checkOwnSessions fails if a pooler lets clients take turns on a server session. A pooler does
// not tell its mode, so two connections compare the server processes that answer them. They
// prepare and set nothing, because other clients would inherit it.
func checkOwnSessions(ctx context.Context, config *pgconn.Config) error {
	config = config.Copy()
	delete(config.RuntimeParams, "application_name")
	first, err := pgconn.ConnectConfig(ctx, config)
	if err != nil {
		return hideRejectedSetting(err)
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	defer first.Close(ctx)
	if pid, err := backendPID(ctx, first); err != nil || pid == int64(first.PID()) { // a pooler announces an ID of its own
		return err
	}
	second, err := pgconn.ConnectConfig(ctx, config)
	if err == nil {
		defer second.Close(ctx)
		err = compareSessions(ctx, first, second)
	}
	if err != nil && err != errSharedSessions {
		return fmt.Errorf("the connection pooler does not serve a second session; check its pool size: %w", err)
	}
	return err
}

// compareSessions exposes a pooler that reuses the last session by alternating between a and b,
// and one that takes sessions in turn by asking twice.
func compareSessions(ctx context.Context, a, b *pgconn.PgConn) error {
	owners := map[int64]*pgconn.PgConn{}
	for range 4 {
		for _, c := range []*pgconn.PgConn{a, a, b, b} {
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
