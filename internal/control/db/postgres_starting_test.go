package db

import (
	"net/url"
	"testing"

	"github.com/jackc/pgx/v5"

	"muster.internal/internal/testbed"
)

// It is not parallel, because it ends any session that starts slowly at the shared server.
func TestLoginRevocationEndsHiddenSession(t *testing.T) {
	testbed.Part(t, "services")
	pg, name := newPostgresDatabase(t)
	ctx, database := t.Context(), name+"_logins"
	var urls []*url.URL
	for _, machine := range []string{"one", "two"} {
		text, err := Prepare(ctx, pg.URL(name), database, machine, "unused", "unused")
		check(t, err)
		u, err := url.Parse(text)
		check(t, err)
		urls = append(urls, u)
	}
	d := openDB(t, urls[0].String())
	config, err := pgx.ParseConfig(urls[1].String())
	check(t, err)
	config.RuntimeParams["post_auth_delay"], config.ConnectTimeout = "60", 0
	connected := make(chan error, 1)
	go func() { connected <- withConnection(ctx, config, func(c *pgx.Conn) error { return c.Ping(ctx) }) }()
	const hiddenSQL = `SELECT count(*) > 0 FROM pg_locks WHERE classid = 'pg_database'::regclass AND objid = (SELECT oid FROM pg_database WHERE datname = $1)`
	testbed.WaitFor(t, "the session to hide", func() (hidden bool) {
		check(t, pg.Admin.QueryRow(hiddenSQL, database).Scan(&hidden))
		if len(connected) > 0 {
			t.Fatalf("the session did not hide: %v", <-connected)
		}
		return hidden
	})
	check(t, d.DisableLogin(ctx, config.User))
	if err := <-connected; err == nil {
		t.Error("the session outlived its login")
	}
}
