package workloads_test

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
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/testbed"
)

// A node's role is created in a real database and delivered only in its declaration.
// Disabling the node revokes the role and ends its open connections.
func TestGrantPostgreSQL(t *testing.T) {
	t.Parallel()
	dbURL, err := url.Parse(NewPostgresURL(t))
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
	p := NewServer(t, "")
	p.AddSecrets("planted-granter")
	granter := *dbURL
	granter.User = url.UserPassword("granter", "planted-granter")
	ctx := p.Context()
	_, err = p.Full.AddProvider(ctx, api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: granter.String()})
	p.WantProblem(err, api.CodeForbidden) // requires an operator
	at := MustCall(p, func(ctx context.Context) (api.Provider, error) {
		return p.Admin.AddProvider(ctx, api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: granter.String(), Roles: []string{"app_rw"}})
	})
	if strings.Contains(fmt.Sprint(at), "planted") {
		t.Errorf("%+v", at)
	}
	h := p.NewAgent(1)
	d, err := resource.Parse("test", []byte(`{"resources":[{"file":{"path":"/etc/app.env","template":"{{ grant_app_user }} {{ grant_app_password }} {{ grant_app_host }} {{ grant_app_database }}","secret":true}}]}`))
	p.OK(err)
	MustCall(p, func(ctx context.Context) (api.NodeDeclaration, error) { return p.Full.Declare(ctx, h.Node, d) })
	MustCall(p, func(ctx context.Context) (api.Grant, error) {
		return p.Full.GrantNode(ctx, h.Node, api.CreateGrantRequest{Provider: "app", MemberOf: "app_rw"})
	})
	g := p.WaitForGrant(h.Node, api.GrantLive)
	a, err := h.PollLink(p, 1)
	p.OK(err)
	if a.Declaration == nil || a.Generation != 2 {
		t.Fatalf("agent received %+v", a)
	}
	text, err := a.Declaration.Resources[0].File.Text(a.Declaration.Values)
	p.OK(err)
	parts := strings.Fields(text)
	if len(parts) != 4 || parts[0] != g.Name || parts[2] != dbURL.Hostname() || "/"+parts[3] != dbURL.Path {
		t.Fatalf("file content = %q", text)
	}
	p.AddSecrets(parts[1])
	login := func(password string) (*sql.Conn, error) {
		u := *dbURL
		u.User = url.UserPassword(g.Name, password)
		db, err := sql.Open("pgx", u.String())
		p.OK(err)
		t.Cleanup(func() { db.Close() })
		return db.Conn(ctx)
	}
	if _, err := login("wrong"); err == nil {
		t.Error("a wrong password was accepted")
	}
	c, err := login(parts[1])
	p.OK(err)
	n := 0
	if err := c.QueryRowContext(ctx, "SELECT n FROM things").Scan(&n); err != nil || n != 7 {
		t.Fatalf("%d, %v", n, err)
	}

	MustCall(p, func(ctx context.Context) (api.Registration, error) {
		return p.Admin.TransitionRegistration(ctx, h.UUID, "disable")
	})
	p.WaitForGrant(h.Node, api.GrantRevoked)
	if err := c.QueryRowContext(ctx, "SELECT n FROM things").Scan(&n); err == nil {
		t.Error("an existing connection still works")
	}
	if _, err := login(parts[1]); err == nil {
		t.Error("the role can still log in")
	}
	if err := super.QueryRow("SELECT count(*) FROM pg_roles WHERE rolname = $1", g.Name).Scan(&n); err != nil || n != 0 {
		t.Errorf("%d roles are left: %v", n, err)
	}
	all := MustCall(p, func(ctx context.Context) ([]api.Grant, error) { return p.Admin.NodeGrants(ctx, h.Node) })
	for _, g := range all {
		if g.State != api.GrantRevoked {
			t.Errorf("grant was not revoked: %+v", g)
		}
	}
	p.CheckNoSecrets("the grants", fmt.Sprintf("%+v", all))
	es := MustCall(p, func(ctx context.Context) ([]api.AuditEntry, error) {
		return api.All(ctx, p.Admin.Audit, api.AuditFilter{})
	})
	var happened []string
	for _, e := range es {
		p.CheckNoSecrets("the audit log", string(e.Detail))
		if strings.Contains(e.Action, "grant") {
			happened = append(happened, e.Action)
		}
	}
	if want := []string{"grant", "grant_live", "revoke_grant", "grant_revoked"}; !slices.Equal(happened, want) {
		t.Errorf("audit actions = %v", happened)
	}
	p.CheckNoSecrets("the log", p.Logged.String())
	p.OK(p.Admin.RemoveProvider(ctx, "app"))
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
	dbURL := NewPostgresURL(t)
	super, err := sql.Open("pgx", dbURL)
	if err != nil {
		t.Fatal(err)
	}
	defer super.Close()
	if _, err := super.Exec("CREATE ROLE race_rw"); err != nil {
		t.Fatal(err)
	}
	h := blockingProvider{started: make(chan struct{}), release: make(chan struct{}), result: make(chan error)}
	p := &Server{TB: t, Dir: t.TempDir(), StoreURL: dbURL, Logged: new(testbed.Buffer), Now: time.Now().UTC().Truncate(time.Second)}
	p.Provider = func(kind api.ProviderKind, url string) (provider.Provider, error) {
		at, err := provider.New(kind, url, nil)
		return blockingProvider{at, h.started, h.release, h.result}, err
	}
	p.Bootstrap()
	at, _ := url.Parse(dbURL)
	at.User = url.UserPassword("muster", "any")
	MustCall(p, func(ctx context.Context) (api.Provider, error) {
		return p.Admin.AddProvider(ctx, api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: at.String(), Roles: []string{"race_rw"}})
	})
	n := p.NewAgent(1)
	g := MustCall(p, func(ctx context.Context) (api.Grant, error) {
		return p.Full.GrantNode(ctx, n.Node, api.CreateGrantRequest{Provider: "app", MemberOf: "race_rw"})
	})
	<-h.started
	q := p.Replica()
	MustCall(p, func(ctx context.Context) (api.Grant, error) { return q.Admin.RevokeGrant(ctx, n.Node, "app") })
	q.WaitForGrant(n.Node, api.GrantRevoked)
	close(h.release)
	if err := <-h.result; err == nil {
		t.Error("a role was created for a revoked grant")
	}
	left := 0
	if err := super.QueryRow("SELECT count(*) FROM pg_roles WHERE rolname = $1", g.Name).Scan(&left); err != nil || left != 0 {
		t.Errorf("%d orphaned roles remain: %v", left, err)
	}
}

// An awkwardProvider behaves as the host in its URL says: "taken" already has every account,
// and "hung" never finishes a revocation.
type awkwardProvider struct {
	IdleProvider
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
func grantAtAwkward(p *Server, node string, names ...string) {
	for _, name := range names {
		p.OK(ErrorOf(p.Admin.AddProvider(p.Context(), api.AddProviderRequest{Name: name, Kind: api.ProviderPostgreSQL, URL: "postgres://u:p@" + name + "/db", Roles: []string{"rw"}})))
		p.OK(ErrorOf(p.Admin.GrantNode(p.Context(), node, api.CreateGrantRequest{Provider: name, MemberOf: "rw"})))
	}
}

func newAwkwardServer(t *testing.T) (p *Server, revoked *sync.Map) {
	revoked = new(sync.Map)
	p = NewServer(t, "", func(p *Server) {
		p.Provider = func(_ api.ProviderKind, url string) (provider.Provider, error) {
			return awkwardProvider{url: url, revoked: revoked}, nil
		}
	})
	p.AddBootImage()
	return p, revoked
}

func TestRevocationSkipsHungProviderAndForeignAccount(t *testing.T) {
	t.Parallel()
	p, revoked := newAwkwardServer(t)
	h, ctx := p.NewAgent(1), t.Context()
	grantAtAwkward(p, h.Node, "hung", "taken", "good")
	p.WaitForGrants(h.Node, api.GrantLive, "hung", "good")
	_, err := p.Admin.AddProvider(ctx, api.AddProviderRequest{Name: "good", Kind: api.ProviderPostgreSQL, URL: "postgres://u:p@other/db", Replace: true})
	if !strings.Contains(fmt.Sprint(err), "lacks the accounts of its live grants") {
		t.Errorf("moving a provider to another server: %v", err)
	}
	p.OK(ErrorOf(p.Admin.RevokeGrant(ctx, h.Node, "hung")))
	p.WaitOnClock("the first attempts", func() error {
		if _, hangs := revoked.Load(p.GrantAt(h.Node, "hung").Name); !hangs || !strings.Contains(p.GrantAt(h.Node, "taken").Error, "muster did not create it") {
			return fmt.Errorf("%+v", p.GrantAt(h.Node, "taken"))
		}
		return nil
	})
	p.OK(ErrorOf(p.Admin.TransitionRegistration(ctx, h.UUID, "disable")))
	p.WaitForGrants(h.Node, api.GrantRevoked, "taken", "good")
	if g := p.GrantAt(h.Node, "hung"); g.Attempts > 0 {
		t.Errorf("the other providers waited for %+v", g)
	}
	if _, deleted := revoked.Load(p.GrantAt(h.Node, "taken").Name); deleted {
		t.Error("an account that muster did not create was deleted")
	}
	p.Advance(api.RevocationGrace)
	p.WaitForOverdue(1)
}

// A restored database learns of the grants that were made and revoked since.
func TestRestoreLosesNoGrant(t *testing.T) {
	t.Parallel()
	p, revoked := newAwkwardServer(t)
	replaced, granted, ctx := p.NewAgent(1), p.NewAgent(2), t.Context()
	grantAtAwkward(p, replaced.Node, "a", "b")
	var restore func()
	p.WhileStopped(func() { restore = p.CopyDatabase() })
	for _, name := range []string{"a", "b"} {
		p.OK(ErrorOf(p.Admin.RevokeGrant(ctx, replaced.Node, name)))
	}
	p.WaitForGrants(replaced.Node, api.GrantRevoked, "a", "b")
	p.Advance(time.Second) // grants are listed by age
	var lost []api.Grant
	for _, h := range []*Agent{replaced, granted} {
		lost = append(lost, MustCall(p, func(ctx context.Context) (api.Grant, error) {
			return p.Admin.GrantNode(ctx, h.Node, api.CreateGrantRequest{Provider: "a", MemberOf: "rw"})
		}))
	}
	p.WhileStopped(restore)
	for _, want := range lost {
		if g := p.GrantAt(want.NodeID, "a"); g.Name != want.Name || g.State != api.GrantLive || !strings.Contains(g.Error, "lost its secret") {
			t.Errorf("got %+v, want %s", g, want.Name)
		}
	}
	p.OK(ErrorOf(p.Admin.TransitionRegistration(ctx, granted.UUID, "disable")))
	p.WaitForOverdue(2) // this one, and the repeated one at b
	p.OK(p.Admin.ResumeFromRecovery(ctx))
	p.WaitForGrants(granted.Node, api.GrantRevoked, "a")
	if _, deleted := revoked.Load(lost[1].Name); !deleted {
		t.Error("the account of a lost grant was not deleted")
	}
}
