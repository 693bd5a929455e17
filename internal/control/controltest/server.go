package controltest

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
)

// A Server is a running control plane with a client for each kind of caller. Its
// clock advances only when a test advances it. The clock starts at the real time, because TLS
// checks the control plane's certificates against the real time.
type Server struct {
	testing.TB
	Control  *control.Control
	Dir      string
	StoreURL string
	Logged   *testbed.Buffer
	Mu       sync.Mutex // guards Now
	Now      time.Time
	// Provider, if not nil, replaces the real clients of the external services, such as PostgreSQL, at
	// which the control plane creates accounts for nodes.
	Provider func(kind api.ProviderKind, url string) (provider.Provider, error)
	// If systemClock is set, the next Start ignores Now. The control plane then keeps time as it does
	// in production, but reads this function in place of the operating system's clock.
	systemClock          func() time.Time
	booterKey, EnrollKey string
	FirstLogin           api.Login
	// RefuseLoopback makes the control plane refuse loopback addresses for webhooks, BMCs and
	// providers, as it does by default in production. It takes effect at the next Start.
	RefuseLoopback bool
	// BootID is the boot ID of the control plane's machine. It takes effect at the next start.
	BootID string
	// isOnlyReplica is set by ForEachServer, whose tests must add no replica.
	isOnlyReplica bool

	Anonymous, Admin, Viewer, Full, Booter, Enroll *client.Client
	Secrets                                        []string // values that must not leak
}

// ForEachServer runs a test against a new control plane on each database engine. See
// SecondEngineURL for when PostgreSQL is left out.
func ForEachServer(t *testing.T, f func(p *Server)) {
	forEachServer(t, SecondEngineURL, func(p *Server) {
		p.isOnlyReplica = true
		f(p)
	})
}

// ForEachServerWithReplicas is ForEachServer for a test that adds replicas. Replicas need
// PostgreSQL, so even "make test" runs such a test on PostgreSQL as well as on SQLite.
func ForEachServerWithReplicas(t *testing.T, f func(p *Server)) { forEachServer(t, PostgresURL, f) }

func forEachServer(t *testing.T, postgresURL func(testing.TB) string, f func(p *Server)) {
	t.Parallel()
	t.Run("sqlite", func(t *testing.T) { t.Parallel(); f(NewServer(t, "")) })
	t.Run("postgres", func(t *testing.T) { t.Parallel(); f(NewServer(t, postgresURL(t))) })
}

// NewServer starts a control plane that runs until the test ends. An empty storeURL selects SQLite.
func NewServer(t testing.TB, storeURL string, options ...func(*Server)) *Server {
	t.Helper()
	p := &Server{TB: t, Dir: t.TempDir(), StoreURL: storeURL, Logged: new(testbed.Buffer), Now: time.Now().UTC().Truncate(time.Second)}
	if storeURL == "" {
		p.OK(dbtest.CreateFile(t.Context(), filepath.Join(p.Dir, "muster.db")))
	}
	for _, option := range options {
		option(p)
	}
	p.Bootstrap()
	return p
}

// Bootstrap starts a new control plane and creates the clients.
func (p *Server) Bootstrap() {
	p.Helper()
	p.Start()
	first, err := statedir.ReadFirstLogin(p.Dir)
	p.OK(err)
	p.FirstLogin = api.Login{Name: first.Operator, Password: first.Password}
	tok := MustCall(p, func(ctx context.Context) (api.Token, error) { return p.Anonymous.Login(ctx, p.FirstLogin) })
	p.Admin = p.Anonymous.WithToken(tok.Token)
	p.AddSecrets(first.Password, tok.Token)
	p.Full = p.NewKeyClient(api.ScopeFull)
	p.JoinFirstBooter()
}

// JoinFirstBooter adds booter b1, and creates its clients.
func (p *Server) JoinFirstBooter() {
	p.Helper()
	keys := p.JoinBooter("b1")
	p.booterKey, p.EnrollKey = keys.Booter, keys.Enroll
	p.ConnectBooter()
}

// JoinBooter adds a booter, and returns its keys.
func (p *Server) JoinBooter(name string, networks ...string) api.BooterKeys {
	p.Helper()
	keys, err := clientfile.JoinBooter(p.Context(), p.Admin, p.Anonymous, name, networks...)
	p.OK(err)
	p.AddSecrets(keys.Booter, keys.Enroll)
	return keys
}

// BooterKey returns the secret of booter b1's key with scope booter.
func (p *Server) BooterKey() string { return p.booterKey }

// ConnectBooter creates the clients of booter b1.
func (p *Server) ConnectBooter() {
	p.Booter, p.Enroll = p.Anonymous.WithToken(p.booterKey), p.Anonymous.WithToken(p.EnrollKey)
}

// WithViewer creates an operator with the viewer role, and sets p.Viewer to that operator's client.
func (p *Server) WithViewer() {
	p.Helper()
	MustCall(p, func(ctx context.Context) (api.Operator, error) {
		return p.Admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "a viewer's password"})
	})
	tok := MustCall(p, func(ctx context.Context) (api.Token, error) {
		return p.Anonymous.Login(ctx, api.Login{Name: "vic", Password: "a viewer's password"})
	})
	p.Viewer = p.Anonymous.WithToken(tok.Token)
	p.AddSecrets("a viewer's password", tok.Token)
}

// Start starts or restarts the control plane.
func (p *Server) Start() {
	p.Helper()
	allow := egress.Loopback
	if p.RefuseLoopback {
		allow = nil
	}
	now := p.Clock
	if p.systemClock != nil {
		now = nil
	}
	c, err := control.Open(p.Context(), control.Config{
		WebhookAllow:  allow,
		BMCAllow:      allow,
		ProviderAllow: allow,
		BootID:        p.BootID,
		Dir:           p.Dir,
		Store:         p.StoreURL,
		Listen:        testbed.Address(),
		Now:           now,
		SystemClock:   p.systemClock,
		Provider:      p.Provider,
		Budget:        &api.Budget{},
		Log:           slog.New(slog.NewTextHandler(p.Logged, &slog.HandlerOptions{Level: slog.LevelDebug})),
	})
	if err != nil {
		p.Fatal(err)
	}
	p.Cleanup(func() {
		c.Close()
		// Drop the references to the control plane, so that its memory can be freed. Package testing
		// keeps this function until all tests have ended.
		if p.Control == c {
			p.Control = nil
		}
		c = nil
		if p.Failed() {
			for _, l := range strings.Split(p.Logged.String(), "\n") {
				if strings.Contains(l, "level=WARN") || strings.Contains(l, "level=ERROR") {
					p.Log(l)
				}
			}
		}
	})
	if err := c.Start(); err != nil {
		p.Fatal(err)
	}
	p.Control = c
	if p.Anonymous, err = client.New(c.URL(), "", client.Trust{CA: c.CA()}); err != nil {
		p.Fatal(err)
	}
	p.Cleanup(p.Anonymous.Close)
}

// Clock returns the control plane's time.
func (p *Server) Clock() time.Time {
	p.Mu.Lock()
	defer p.Mu.Unlock()
	return p.Now
}

// Advance moves the control plane's clock forward.
func (p *Server) Advance(d time.Duration) {
	p.Mu.Lock()
	defer p.Mu.Unlock()
	p.Now = p.Now.Add(d)
}

// AddSecrets adds to the values that CheckNoSecrets searches for.
func (p *Server) AddSecrets(secrets ...string) { p.Secrets = append(p.Secrets, secrets...) }

// NewKeyClient returns a client with a new API key.
func (p *Server) NewKeyClient(s api.Scope) *client.Client {
	p.Helper()
	return p.Anonymous.WithToken(p.NewKeySecret(s))
}

// NewKeySecret creates an API key and returns its secret, which it also adds to p.Secrets.
func (p *Server) NewKeySecret(s api.Scope) string {
	p.Helper()
	k := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: s})
	})
	p.AddSecrets(k.Secret)
	return k.Secret
}

// MustCall returns the result of f, and fails the test on an error.
func MustCall[T any](p *Server, f func(context.Context) (T, error)) T {
	p.Helper()
	v, err := f(p.Context())
	if err != nil {
		p.Fatal(err)
	}
	return v
}

// MustList returns the first page of an unfiltered list.
func MustList[F, T any](p *Server, list func(context.Context, F) (api.Page[T], error)) []T {
	p.Helper()
	return MustCall(p, func(ctx context.Context) (api.Page[T], error) { return list(ctx, *new(F)) }).Items
}

// WantProblem fails the test unless err is a problem with the given code.
func (p *Server) WantProblem(err error, code api.Code) *api.Problem {
	p.Helper()
	if !api.IsCode(err, code) {
		p.Fatalf("got %v, want %s", err, code)
	}
	return err.(*api.Problem)
}

// OK ends the test if err is not nil.
func (p *Server) OK(err error) {
	p.Helper()
	if err != nil {
		p.Fatal(err)
	}
}

// Registration returns the registration of the machine with this UUID.
func (p *Server) Registration(uuid string) api.Registration {
	p.Helper()
	return MustCall(p, func(ctx context.Context) (api.Registration, error) { return p.Admin.Registration(ctx, uuid) })
}

// AuditHead returns the sequence number and hash of the last audit entry. It skips the entries about
// refused requests, because those are written in the background at unpredictable times.
func (p *Server) AuditHead() string {
	p.Helper()
	v := MustCall(p, p.Admin.VerifyAudit)
	if !v.OK {
		p.Fatalf("the audit chain is broken at %d: %s", v.BrokenAt, v.Reason)
	}
	for e, err := range api.Each(p.Context(), p.Admin.Audit, api.AuditFilter{NewestFirst: true}) {
		p.OK(err)
		if !api.IsRefusalSubject(e.Subject) {
			return fmt.Sprint(e.Seq, e.Hash)
		}
	}
	return ""
}

// CheckNoSecrets fails the test if text contains a known secret.
func (p *Server) CheckNoSecrets(where, text string) {
	p.Helper()
	for _, s := range p.Secrets {
		if strings.Contains(text, s) {
			p.Errorf("%s contains a secret: …%s…", where, s[:min(6, len(s))])
		}
	}
}

// WalkStateFiles calls f for each file in the state directory except those that are meant to hold
// secrets: the *.key files and the file with the first operator's password.
func (p *Server) WalkStateFiles(f func(path string, content string)) {
	p.Helper()
	p.OK(filepath.WalkDir(p.Dir, func(path string, d os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() || strings.HasSuffix(path, ".key") || path == statedir.FirstLoginFile(p.Dir) {
			return nil
		}
		b, err := os.ReadFile(path)
		if errors.Is(err, os.ErrNotExist) {
			return nil // the running server has renamed a temporary file
		}
		f(path, string(b))
		return err
	}))
}

// RawRequest sends an arbitrary HTTP request, such as one that package client would not send. It
// returns the status code and, for an error status, the decoded body. It reports any failure to get a
// response as status 413.
func (p *Server) RawRequest(method, path, token, body string) (int, api.Problem) {
	p.Helper()
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(p.Control.CA())
	h := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}, DisableKeepAlives: true}}
	req, err := http.NewRequestWithContext(p.Context(), method, p.Control.URL()+path, strings.NewReader(body))
	p.OK(err)
	req.Header.Set("Authorization", "Bearer "+token)
	resp, err := h.Do(req)
	if err != nil {
		// Assume that the server refused a body that was too large, and closed the connection while
		// the body was still being sent.
		return http.StatusRequestEntityTooLarge, api.Problem{}
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	p.OK(err)
	var problem api.Problem
	if resp.StatusCode >= 400 {
		p.OK(json.Unmarshal(b, &problem))
	}
	return resp.StatusCode, problem
}

// FleetStatus returns the status as the admin sees it.
func (p *Server) FleetStatus() api.FleetStatus {
	p.Helper()
	return MustCall(p, func(ctx context.Context) (api.FleetStatus, error) {
		return p.Admin.FleetStatus(ctx, api.StatusFilter{})
	})
}
