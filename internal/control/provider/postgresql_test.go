package provider

import (
	"context"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"muster.internal/api"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/pgtest"
)

func TestUnescapedPasswordIsNotPrinted(t *testing.T) {
	err := postgresql{url: "postgres://app:x@Tulip@127.0.0.1:1/fleet"}.Revoke(t.Context(), Role{})
	if err == nil || strings.Contains(err.Error(), "Tulip") || !strings.Contains(err.Error(), "percent-encode") {
		t.Errorf("got %v, want advice without the password", err)
	}
}

// startPostgreSQL starts a server that offers the role rw, and runs more statements there.
func startPostgreSQL(t *testing.T, statements string) (*pgtest.Server, Provider) {
	server, err := pgtest.StartWith("--fsync=off")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(server.Stop)
	if _, err := server.Admin.Exec(`CREATE ROLE rw; CREATE ROLE granter LOGIN CREATEROLE IN ROLE pg_signal_backend; GRANT rw TO granter WITH ADMIN OPTION;` + statements); err != nil {
		t.Fatal(err)
	}
	p, err := New(api.ProviderPostgreSQL, "postgres://granter:unused@"+server.Address()+"/postgres", nil)
	if err != nil {
		t.Fatal(err)
	}
	return server, p
}

func alwaysWanted(context.Context) error { return nil }

// A session that sleeps after its login is not in pg_stat_activity, and keeps the role that it
// asked for even if its own is dropped.
func TestRevocationEndsHiddenSession(t *testing.T) {
	testbed.Part(t, "services")
	server, p := startPostgreSQL(t, "CREATE TABLE things (n int); GRANT SELECT ON things TO rw")
	ctx, role := t.Context(), Role{Name: "node", MemberOf: "rw", Secret: "secret"}
	if _, err := p.Create(ctx, role, alwaysWanted); err != nil {
		t.Fatal(err)
	}
	used := make(chan error, 1)
	go func() {
		c, err := pgx.Connect(ctx, "postgres://node:secret@"+server.Address()+"/postgres?role=rw&post_auth_delay=30")
		if err == nil {
			defer c.Close(ctx)
			_, err = c.Exec(ctx, "SELECT * FROM things")
		}
		used <- err
	}()
	testbed.WaitFor(t, "the session to hide", func() (hidden bool) {
		if err := server.Admin.QueryRow("SELECT count(*) > 0 FROM pg_locks WHERE classid = 'pg_database'::regclass").Scan(&hidden); err != nil || len(used) > 0 {
			t.Fatalf("the session did not hide: %v", err)
		}
		return hidden
	})
	if err := p.Revoke(ctx, role); err != nil {
		t.Fatal(err)
	}
	if err := <-used; err == nil {
		t.Error("the node read a table after its revocation")
	}
}

func TestRoleThatOutlastsRevocationIsRefused(t *testing.T) {
	testbed.Part(t, "services")
	_, p := startPostgreSQL(t, `CREATE ROLE app LOGIN; CREATE ROLE creator CREATEROLE; CREATE ROLE indirect NOINHERIT IN ROLE creator;
		GRANT app, creator, indirect TO granter WITH ADMIN OPTION`)
	if err := p.Check(t.Context(), []string{"rw"}); err != nil {
		t.Error(err)
	}
	for role, want := range map[string]string{"app": `"app", which has LOGIN`, "creator": `"creator", which has CREATEROLE`, "indirect": `"creator", which has CREATEROLE`} {
		_, created := p.Create(t.Context(), Role{Name: "node_" + role, MemberOf: role, Secret: "secret"}, alwaysWanted)
		for _, err := range []error{p.Check(t.Context(), []string{"rw", role}), created} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: got %v, want %q", role, err, want)
			}
		}
		if exists, err := p.Exists(t.Context(), "node_"+role); exists || err != nil {
			t.Errorf("%s: the account exists: %v, %v", role, exists, err)
		}
	}
}
