package db

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"

	"muster.internal/internal/sys/ctxtime"
)

const (
	// startingSessionsSQL selects the sessions that have logged in, but whose user is not shown
	// yet. Each holds a lock on its database. $1 is empty, or an array that limits the process IDs.
	startingSessionsSQL = `(
SELECT DISTINCT pid FROM pg_locks WHERE locktype = 'object' AND classid = 'pg_database'::regclass
 AND ($1::text = '' OR pid = ANY (NULLIF($1::text, '')::int[]))
 AND pid NOT IN (SELECT pid FROM pg_stat_activity WHERE usesysid IS NOT NULL OR backend_type <> 'client backend')) s`

	startingPollInterval = 100 * time.Millisecond
	// startingPolls is how often a session may be found starting before it is terminated.
	startingPolls = 30
)

// SettleStartingSessions waits for the sessions that are starting at a PostgreSQL server, and
// terminates those that take seconds, whoever they belong to. Any client can hide in that state
// for half an hour, with the option post_auth_delay. Call it between disabling a login and the
// last search for its sessions.
func SettleStartingSessions(ctx context.Context, queryRow func(sql, arg string) pgx.Row) error {
	pids := ""
	for i := range 2 * startingPolls {
		// Also at first, because a session takes its lock a moment after it was authenticated.
		if err := ctxtime.Sleep(ctx, startingPollInterval); err != nil {
			return err
		}
		if err := queryRow("SELECT coalesce(array_agg(pid)::text, '') FROM "+startingSessionsSQL, pids).Scan(&pids); err != nil || pids == "" {
			return err
		}
		if i == startingPolls {
			if err := queryRow("SELECT count(pg_terminate_backend(pid)) FROM "+startingSessionsSQL, pids).Scan(new(int)); err != nil {
				return err
			}
		}
	}
	return errors.New("a session that hides its user is still starting")
}
