package control_test

import (
	"context"
	"database/sql"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync"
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

func (h blockingProvider) Create(ctx context.Context, r provider.Role, still func(context.Context) error) (string, error) {
	h.started <- struct{}{}
	<-h.release
	secret, err := h.Provider.Create(ctx, r, still)
	h.result <- err
	return secret, err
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
		at, err := provider.New(kind, url, nil)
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

// waitOnClock advances the control plane's clock, which retries follow, until check returns nil.
func (p *testServer) waitOnClock(what string, check func() error) {
	p.Helper()
	for end := time.Now().Add(3 * time.Minute); ; time.Sleep(100 * time.Millisecond) {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			p.Fatalf("waiting for %s: %v", what, err)
		}
		p.advance(time.Second)
	}
}

// grantAt returns a node's newest grant at a provider.
func (p *testServer) grantAt(node, provider string) (newest api.Grant) {
	p.Helper()
	for _, g := range must(p, func(ctx context.Context) ([]api.Grant, error) { return p.admin.NodeGrants(ctx, node) }) {
		if g.Provider == provider {
			newest = g
		}
	}
	return newest
}

func (p *testServer) waitForGrants(node string, state api.GrantState, providers ...string) {
	p.Helper()
	p.waitOnClock("grants to be "+string(state), func() error {
		for _, name := range providers {
			if g := p.grantAt(node, name); g.State != state {
				return fmt.Errorf("%+v", g)
			}
		}
		return nil
	})
}

// waitForOverdue waits until the status shows n overdue revocations.
func (p *testServer) waitForOverdue(n int) {
	p.Helper()
	p.waitOnClock(fmt.Sprint(n, " overdue revocations"), func() error {
		s, err := p.admin.FleetStatus(p.Context(), api.StatusFilter{})
		if err == nil && s.AttentionTotals[string(api.AttentionRevocationOverdue)] != n {
			err = fmt.Errorf("%+v", s.Attention)
		}
		return err
	})
}

// An idleProvider accepts every request.
type idleProvider struct{}

func withIdleProviders(p *testServer) {
	p.provider = func(api.ProviderKind, string) (provider.Provider, error) { return idleProvider{}, nil }
}

func (idleProvider) Check(context.Context, []string) error        { return nil }
func (idleProvider) Exists(context.Context, string) (bool, error) { return false, nil }
func (idleProvider) Revoke(context.Context, provider.Role) error  { return nil }
func (idleProvider) Create(_ context.Context, r provider.Role, _ func(context.Context) error) (string, error) {
	return r.Secret, nil
}

// An awkwardProvider behaves as the host in its URL says: "taken" already has every account,
// and "hung" never finishes a revocation.
type awkwardProvider struct {
	idleProvider
	url     string
	revoked *sync.Map // by account
}

func (a awkwardProvider) Exists(context.Context, string) (bool, error) {
	return strings.Contains(a.url, "taken"), nil
}

func (a awkwardProvider) Revoke(ctx context.Context, r provider.Role) error {
	if a.revoked.Store(r.Name, true); strings.Contains(a.url, "hung") {
		<-ctx.Done()
	}
	return ctx.Err()
}

// grantAtAwkward adds a provider of each name, and gives a node a grant there.
func (p *testServer) grantAtAwkward(node string, names ...string) {
	for _, name := range names {
		p.ok(errorOf(p.admin.AddProvider(p.Context(), api.AddProviderRequest{Name: name, Kind: api.ProviderPostgreSQL, URL: "postgres://u:p@" + name + "/db", Roles: []string{"rw"}})))
		p.ok(errorOf(p.admin.GrantNode(p.Context(), node, api.CreateGrantRequest{Provider: name, MemberOf: "rw"})))
	}
}

func newAwkwardServer(t *testing.T) (p *testServer, revoked *sync.Map) {
	revoked = new(sync.Map)
	p = newTestServer(t, "", func(p *testServer) {
		p.provider = func(_ api.ProviderKind, url string) (provider.Provider, error) {
			return awkwardProvider{url: url, revoked: revoked}, nil
		}
	})
	p.addBootImage()
	return p, revoked
}

func TestRevocationSkipsHungProviderAndForeignAccount(t *testing.T) {
	t.Parallel()
	p, revoked := newAwkwardServer(t)
	h, ctx := p.newAgent(1), t.Context()
	p.grantAtAwkward(h.node, "hung", "taken", "good")
	p.waitForGrants(h.node, api.GrantLive, "hung", "good")
	_, err := p.admin.AddProvider(ctx, api.AddProviderRequest{Name: "good", Kind: api.ProviderPostgreSQL, URL: "postgres://u:p@other/db", Replace: true})
	if !strings.Contains(fmt.Sprint(err), "lacks the accounts of its live grants") {
		t.Errorf("moving a provider to another server: %v", err)
	}
	p.ok(errorOf(p.admin.RevokeGrant(ctx, h.node, "hung")))
	p.waitOnClock("the first attempts", func() error {
		if _, hangs := revoked.Load(p.grantAt(h.node, "hung").Name); !hangs || !strings.Contains(p.grantAt(h.node, "taken").Error, "muster did not create it") {
			return fmt.Errorf("%+v", p.grantAt(h.node, "taken"))
		}
		return nil
	})
	p.ok(errorOf(p.admin.TransitionRegistration(ctx, h.uuid, "disable")))
	p.waitForGrants(h.node, api.GrantRevoked, "taken", "good")
	if g := p.grantAt(h.node, "hung"); g.Attempts > 0 {
		t.Errorf("the other providers waited for %+v", g)
	}
	if _, deleted := revoked.Load(p.grantAt(h.node, "taken").Name); deleted {
		t.Error("an account that muster did not create was deleted")
	}
	p.advance(api.RevocationGrace)
	p.waitForOverdue(1)
}

// A restored database learns of the grants that were made and revoked since.
func TestRestoreLosesNoGrant(t *testing.T) {
	t.Parallel()
	p, revoked := newAwkwardServer(t)
	replaced, granted, ctx := p.newAgent(1), p.newAgent(2), t.Context()
	p.grantAtAwkward(replaced.node, "a", "b")
	var restore func()
	p.whileStopped(func() { restore = p.copyDatabase() })
	for _, name := range []string{"a", "b"} {
		p.ok(errorOf(p.admin.RevokeGrant(ctx, replaced.node, name)))
	}
	p.waitForGrants(replaced.node, api.GrantRevoked, "a", "b")
	p.advance(time.Second) // grants are listed by age
	var lost []api.Grant
	for _, h := range []*testAgent{replaced, granted} {
		lost = append(lost, must(p, func(ctx context.Context) (api.Grant, error) {
			return p.admin.GrantNode(ctx, h.node, api.CreateGrantRequest{Provider: "a", MemberOf: "rw"})
		}))
	}
	p.whileStopped(restore)
	for _, want := range lost {
		if g := p.grantAt(want.NodeID, "a"); g.Name != want.Name || g.State != api.GrantLive || !strings.Contains(g.Error, "lost its secret") {
			t.Errorf("got %+v, want %s", g, want.Name)
		}
	}
	p.ok(errorOf(p.admin.TransitionRegistration(ctx, granted.uuid, "disable")))
	p.waitForOverdue(2) // this one, and the repeated one at b
	p.ok(p.admin.ResumeFromRecovery(ctx))
	p.waitForGrants(granted.node, api.GrantRevoked, "a")
	if _, deleted := revoked.Load(lost[1].Name); !deleted {
		t.Error("the account of a lost grant was not deleted")
	}
}

func TestRevokingUsedGrantIsAnOverride(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "", withIdleProviders)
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
