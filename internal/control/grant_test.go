package control_test

import (
	"context"
	"database/sql"
	"fmt"
	"net/url"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/provider"
)

// A node's role is created in a real database and delivered only in its declaration.
// Disabling the node revokes the role and ends its open connections.
func TestGrantPostgreSQL(t *testing.T) {
	t.Parallel()
	dbURL, err := url.Parse(postgresURL(t))
	if err != nil {
		t.Fatal(err)
	}
	super, err := sql.Open("pgx", dbURL.String())
	if err != nil {
		t.Fatal(err)
	}
	defer super.Close()
	do := func(statement string) {
		t.Helper()
		if _, err := super.Exec(statement); err != nil {
			t.Fatal(err)
		}
	}
	requirePasswords(t, super)
	do("CREATE ROLE app_rw; CREATE TABLE things (n int); INSERT INTO things VALUES (7); GRANT SELECT ON things TO app_rw")
	do("CREATE ROLE granter LOGIN CREATEROLE PASSWORD 'planted-granter'; GRANT app_rw TO granter WITH ADMIN OPTION; GRANT pg_signal_backend TO granter")
	p := newTestServer(t, "")
	p.addSecrets("planted-granter")
	granter := *dbURL
	granter.User = url.UserPassword("granter", "planted-granter")
	ctx := p.Context()
	_, err = p.full.AddProvider(ctx, api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: granter.String()})
	p.wantProblem(err, api.CodeForbidden) // requires an operator
	at := must(p, func(ctx context.Context) (api.Provider, error) {
		return p.admin.AddProvider(ctx, api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: granter.String(), Roles: []string{"app_rw"}})
	})
	if strings.Contains(fmt.Sprint(at), "planted") {
		t.Errorf("%+v", at)
	}
	h := p.newAgent(1)
	d, err := resource.Parse("test", []byte(`{"resources":[{"file":{"path":"/etc/app.env","template":"{{ grant_app_user }} {{ grant_app_password }} {{ grant_app_host }} {{ grant_app_database }}","secret":true}}]}`))
	p.ok(err)
	must(p, func(ctx context.Context) (api.NodeDeclaration, error) { return p.full.Declare(ctx, h.node, d) })
	must(p, func(ctx context.Context) (api.Grant, error) {
		return p.full.GrantNode(ctx, h.node, api.CreateGrantRequest{Provider: "app", MemberOf: "app_rw"})
	})
	g := p.waitForGrant(h.node, api.GrantLive)
	a, err := h.pollLink(p, 1)
	p.ok(err)
	if a.Declaration == nil || a.Generation != 2 {
		t.Fatalf("agent received %+v", a)
	}
	text, err := a.Declaration.Resources[0].File.Text(a.Declaration.Values)
	p.ok(err)
	parts := strings.Fields(text)
	if len(parts) != 4 || parts[0] != g.Name || parts[2] != dbURL.Hostname() || "/"+parts[3] != dbURL.Path {
		t.Fatalf("file content = %q", text)
	}
	p.addSecrets(parts[1])
	login := func(password string) (*sql.Conn, error) {
		u := *dbURL
		u.User = url.UserPassword(g.Name, password)
		db, err := sql.Open("pgx", u.String())
		p.ok(err)
		t.Cleanup(func() { db.Close() })
		return db.Conn(ctx)
	}
	if _, err := login("wrong"); err == nil {
		t.Error("a wrong password was accepted")
	}
	c, err := login(parts[1])
	p.ok(err)
	n := 0
	if err := c.QueryRowContext(ctx, "SELECT n FROM things").Scan(&n); err != nil || n != 7 {
		t.Fatalf("%d, %v", n, err)
	}

	must(p, func(ctx context.Context) (api.Registration, error) {
		return p.admin.TransitionRegistration(ctx, h.uuid, "disable")
	})
	p.waitForGrant(h.node, api.GrantRevoked)
	if err := c.QueryRowContext(ctx, "SELECT n FROM things").Scan(&n); err == nil {
		t.Error("an existing connection still works")
	}
	if _, err := login(parts[1]); err == nil {
		t.Error("the role can still log in")
	}
	if err := super.QueryRow("SELECT count(*) FROM pg_roles WHERE rolname = $1", g.Name).Scan(&n); err != nil || n != 0 {
		t.Errorf("%d roles are left: %v", n, err)
	}
	all := must(p, func(ctx context.Context) ([]api.Grant, error) { return p.admin.NodeGrants(ctx, h.node) })
	for _, g := range all {
		if g.State != api.GrantRevoked {
			t.Errorf("grant was not revoked: %+v", g)
		}
	}
	p.checkNoSecrets("the grants", fmt.Sprintf("%+v", all))
	es := must(p, func(ctx context.Context) ([]api.AuditEntry, error) {
		return api.All(ctx, p.admin.Audit, api.AuditFilter{})
	})
	var happened []string
	for _, e := range es {
		p.checkNoSecrets("the audit log", string(e.Detail))
		if strings.Contains(e.Action, "grant") {
			happened = append(happened, e.Action)
		}
	}
	if want := []string{"grant", "grant_live", "revoke_grant", "grant_revoked"}; !slices.Equal(happened, want) {
		t.Errorf("audit actions = %v", happened)
	}
	p.checkNoSecrets("the log", p.log.String())
	p.ok(p.admin.RemoveProvider(ctx, "app"))
}

// A blockingProvider is a provider whose Create blocks until it is released.
type blockingProvider struct {
	provider.Provider
	started, release chan struct{}
	result           chan error
}

func (h blockingProvider) Create(ctx context.Context, r provider.Role, still func(context.Context) error) error {
	h.started <- struct{}{}
	<-h.release
	err := h.Provider.Create(ctx, r, still)
	h.result <- err
	return err
}

// One replica is about to create a role while another revokes it. No orphaned role may
// remain.
func TestGrantRevokedDuringCreation(t *testing.T) {
	t.Parallel()
	dbURL := postgresURL(t)
	super, err := sql.Open("pgx", dbURL)
	if err != nil {
		t.Fatal(err)
	}
	defer super.Close()
	if _, err := super.Exec("CREATE ROLE race_rw"); err != nil {
		t.Fatal(err)
	}
	h := blockingProvider{started: make(chan struct{}), release: make(chan struct{}), result: make(chan error)}
	p := &testServer{TB: t, dir: t.TempDir(), store: dbURL, log: new(lockedBuffer), now: time.Now().UTC().Truncate(time.Second)}
	p.provider = func(kind api.ProviderKind, url string) (provider.Provider, error) {
		at, err := provider.New(kind, url)
		return blockingProvider{at, h.started, h.release, h.result}, err
	}
	p.bootstrap()
	at, _ := url.Parse(dbURL)
	at.User = url.UserPassword("muster", "any")
	must(p, func(ctx context.Context) (api.Provider, error) {
		return p.admin.AddProvider(ctx, api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: at.String(), Roles: []string{"race_rw"}})
	})
	n := p.newAgent(1)
	g := must(p, func(ctx context.Context) (api.Grant, error) {
		return p.full.GrantNode(ctx, n.node, api.CreateGrantRequest{Provider: "app", MemberOf: "race_rw"})
	})
	<-h.started
	q := p.replica()
	must(p, func(ctx context.Context) (api.Grant, error) { return q.admin.RevokeGrant(ctx, n.node, "app") })
	q.waitForGrant(n.node, api.GrantRevoked)
	close(h.release)
	if err := <-h.result; err == nil {
		t.Error("a role was created for a revoked grant")
	}
	left := 0
	if err := super.QueryRow("SELECT count(*) FROM pg_roles WHERE rolname = $1", g.Name).Scan(&left); err != nil || left != 0 {
		t.Errorf("%d orphaned roles remain: %v", left, err)
	}
}

// waitForGrant waits until the node's newest grant is in the given state.
func (p *testServer) waitForGrant(node string, state api.GrantState) (g api.Grant) {
	p.Helper()
	for end := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		all := must(p, func(ctx context.Context) ([]api.Grant, error) { return p.admin.NodeGrants(ctx, node) })
		if g = all[len(all)-1]; g.State == state {
			return g
		}
		if time.Now().After(end) {
			p.Fatalf("grant did not reach state %s: %+v", state, g)
		}
		p.advance(time.Second) // retries follow the control plane's clock
	}
}

// requirePasswords makes the cluster require a password from everyone except its owner.
func requirePasswords(t *testing.T, super *sql.DB) {
	t.Helper()
	file := ""
	if err := super.QueryRow("SHOW hba_file").Scan(&file); err != nil {
		t.Fatal(err)
	}
	rules := "local all muster trust\nhost all muster all trust\nhost all all all scram-sha-256\n"
	if err := os.WriteFile(file, []byte(rules), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := super.Exec("SELECT pg_reload_conf()"); err != nil {
		t.Fatal(err)
	}
}

// An idleProvider accepts every request.
type idleProvider struct{ provider.Provider }

func (idleProvider) Create(context.Context, provider.Role, func(context.Context) error) error {
	return nil
}
func (idleProvider) Revoke(context.Context, provider.Role) error { return nil }

func TestRevokingUsedGrantIsAnOverride(t *testing.T) {
	t.Parallel()
	p := &testServer{TB: t, dir: t.TempDir(), log: new(lockedBuffer), now: time.Now().UTC().Truncate(time.Second)}
	p.provider = func(api.ProviderKind, string) (provider.Provider, error) { return idleProvider{}, nil }
	p.bootstrap()
	f, _ := p.newAppFleet()
	ctx, node := p.Context(), f.all[0].node
	for _, name := range []string{"db", "db_user"} {
		_, err := p.admin.AddProvider(ctx, api.AddProviderRequest{Name: name, Kind: api.ProviderPostgreSQL, URL: "postgres://u:p@host/db", Roles: []string{"rw"}})
		p.ok(err)
		_, err = p.admin.GrantNode(ctx, node, api.CreateGrantRequest{Provider: name, MemberOf: "rw"})
		p.ok(err)
		p.waitForGrant(node, api.GrantLive)
		p.advance(time.Second) // grants are listed by age
	}
	m, err := module.Parse("app", []byte(`{"module": "app", "version": 2, "place": {"replicas": 3, "minimum": 2}, "resources": [{"file": {"path": "/app/conf", "secret": true, "template": "{{ grant_db_user_password }}"}}]}`))
	p.ok(err)
	_, err = p.admin.AddModule(ctx, api.AddModuleRequest{Module: m})
	p.ok(err)
	f.waitForRollout(2, api.RolloutCompleted)

	_, err = p.admin.RevokeGrant(ctx, node, "db") // no module uses it
	p.ok(err)
	_, err = p.admin.RevokeGrant(ctx, node, "db_user")
	const impact = "module app would have 1 of 3 placements interrupted at once, outside the disruption budget (2 left available, minimum 2)"
	if got := api.ImpactsOf(err); len(got) != 1 || got[0].String() != impact {
		t.Fatalf("revoking without confirmation: %v", err)
	}
	p.waitForGrant(node, api.GrantLive)
	_, err = p.admin.RevokeGrant(ctx, node, "db_user", "app")
	p.ok(err)
	entries, err := api.All(ctx, p.admin.Audit, api.AuditFilter{Subject: "node/" + node})
	p.ok(err)
	entries = slices.DeleteFunc(entries, func(e api.AuditEntry) bool { return e.Action != "override_budget" })
	if len(entries) != 1 || !strings.Contains(string(entries[0].Detail), impact) {
		t.Errorf("audited overrides: %+v", entries)
	}
}
