package db

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"

	"muster.internal/internal/sys/ctxtime"
)

const (
	// startingSessionsSQL selects the sessions that have logged in, but whose user pg_stat_activity
	// does not show yet. They are found by the lock that each holds on its database. $1 is empty, or an
	// array of the only process IDs to consider.
	startingSessionsSQL = `(
SELECT DISTINCT pid FROM pg_locks WHERE locktype = 'object' AND classid = 'pg_database'::regclass
 AND ($1::text = '' OR pid = ANY (NULLIF($1::text, '')::int[]))
 AND pid NOT IN (SELECT pid FROM pg_stat_activity WHERE usesysid IS NOT NULL OR backend_type <> 'client backend')) s`

	startingPollInterval = 100 * time.Millisecond
	// startingPolls is the number of polls after which a session that is still starting is terminated.
	startingPolls = 30
)

// SettleStartingSessions waits until the sessions that are now starting at a PostgreSQL server show
// their user in pg_stat_activity. It terminates any session that takes more than about three seconds
// to do so, whoever it belongs to, because a client can stay anonymous there for half an hour with
// the option post_auth_delay. Call it after disabling a login and before the last search for that
// login's sessions, so that the search misses none.
func SettleStartingSessions(ctx context.Context, queryRow func(sql, arg string) pgx.Row) error {
	pids := ""
	for i := range 2 * startingPolls {
		// Sleep before the first query too, because the query finds a session by its lock on the
		// database, which the session takes only a moment after it was authenticated.
		if err := ctxtime.Sleep(ctx, startingPollInterval); err != nil {
			return err
		}
		if err := queryRow("SELECT coalesce(array_agg(pid)::text, '') FROM "+startingSessionsSQL, pids).Scan(&pids); err != nil {
			return err
		}
		if pids == "" {
			return nil
		}
		if i == startingPolls {
			if err := queryRow("SELECT count(pg_terminate_backend(pid)) FROM "+startingSessionsSQL, pids).Scan(new(int)); err != nil {
				return err
			}
		}
	}
	return errors.New("a session that hides its user is still starting")
}
