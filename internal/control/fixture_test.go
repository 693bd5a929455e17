package control_test

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/testbed"
)

// A testServer is a running control plane with a client for each kind of caller. Its
// clock advances only when a test advances it, but starts at the real time, which TLS
// uses to check certificates.
type testServer struct {
	testing.TB
	c     *control.Control
	dir   string
	store string
	log   *lockedBuffer
	mu    sync.Mutex
	now   time.Time
	// provider replaces the real grant providers if it is not nil.
	provider func(kind api.ProviderKind, url string) (provider.Provider, error)
	// systemClock makes the control plane use its real clock at the next start.
	systemClock          func() time.Time
	booterKey, enrollKey string
	firstLogin           api.Login
	// refuseLoopback applies the default restrictions on webhook targets at the next start.
	refuseLoopback bool
	// bootID is that of the control plane's machine from the next start.
	bootID string

	anonymous, admin, viewer, full, booter, enroll *client.Client
	secrets                                        []string // values that must not leak
}

type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *lockedBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *lockedBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// forEachEngine runs a test against a new control plane on each database engine.
func forEachEngine(t *testing.T, f func(p *testServer)) {
	t.Parallel()
	t.Run("sqlite", func(t *testing.T) { t.Parallel(); f(newTestServer(t, "")) })
	t.Run("postgres", func(t *testing.T) { t.Parallel(); f(newTestServer(t, postgresURL(t))) })
}

// forEachEngineAlone is like forEachEngine, but runs beside no other test. It is for tests
// that queue many writes at once: on a busy machine, each of their database round trips
// would wait for the other tests' goroutines, until the last callers time out.
func forEachEngineAlone(t *testing.T, f func(p *testServer)) {
	t.Run("sqlite", func(t *testing.T) { f(newTestServer(t, "")) })
	t.Run("postgres", func(t *testing.T) { f(newTestServer(t, postgresURL(t))) })
}

func newTestServer(t testing.TB, storeURL string, options ...func(*testServer)) *testServer {
	t.Helper()
	p := &testServer{TB: t, dir: t.TempDir(), store: storeURL, log: new(lockedBuffer), now: time.Now().UTC().Truncate(time.Second)}
	if storeURL == "" {
		file, err := migratedSQLite()
		p.ok(err)
		p.ok(os.WriteFile(filepath.Join(p.dir, "muster.db"), file, 0o600))
	}
	for _, option := range options {
		option(p)
	}
	p.bootstrap()
	return p
}

// bootstrap starts a new control plane and creates the clients.
func (p *testServer) bootstrap() {
	p.Helper()
	p.start()
	first, err := control.ReadFirstLogin(p.dir)
	p.ok(err)
	p.firstLogin = api.Login{Name: first.Operator, Password: first.Password}
	tok := must(p, func(ctx context.Context) (api.Token, error) { return p.anonymous.Login(ctx, p.firstLogin) })
	p.admin = p.anonymous.WithToken(tok.Token)
	p.addSecrets(first.Password, tok.Token)
	p.full = p.newKeyClient(api.ScopeFull)
	p.booterKey, p.enrollKey = p.newKeySecret(api.ScopeBooter), p.newKeySecret(api.ScopeURenroll)
	p.connectBooter()
}

// connectBooter creates the booter's clients. Its name is bound to its keys, so they outlast
// a restart.
func (p *testServer) connectBooter() {
	p.booter, p.enroll = p.anonymous.WithToken(p.booterKey), p.anonymous.WithToken(p.enrollKey)
}

// withViewer creates an operator with the viewer role.
func (p *testServer) withViewer() {
	p.Helper()
	must(p, func(ctx context.Context) (api.Operator, error) {
		return p.admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "a viewer's password"})
	})
	tok := must(p, func(ctx context.Context) (api.Token, error) {
		return p.anonymous.Login(ctx, api.Login{Name: "vic", Password: "a viewer's password"})
	})
	p.viewer = p.anonymous.WithToken(tok.Token)
	p.addSecrets("a viewer's password", tok.Token)
}

// start starts or restarts the control plane.
func (p *testServer) start() {
	p.Helper()
	allow := egress.Loopback
	if p.refuseLoopback {
		allow = nil
	}
	now := p.clock
	if p.systemClock != nil {
		now = nil
	}
	c, err := control.Open(p.Context(), control.Config{
		WebhookAllow:  allow,
		BMCAllow:      allow,
		ProviderAllow: allow,
		BootID:        p.bootID,
		Dir:           p.dir, Store: p.store, Listen: testbed.Address(), Now: now, SystemClock: p.systemClock, Provider: p.provider, Budget: &api.Budget{},
		Log: slog.New(slog.NewTextHandler(p.log, &slog.HandlerOptions{Level: slog.LevelDebug})),
	})
	if err != nil {
		p.Fatal(err)
	}
	p.Cleanup(func() {
		c.Close()
		if p.Failed() {
			for _, l := range strings.Split(p.log.String(), "\n") {
				if strings.Contains(l, "level=WARN") || strings.Contains(l, "level=ERROR") {
					p.Log(l)
				}
			}
		}
	})
	if err := c.Start(); err != nil {
		p.Fatal(err)
	}
	p.c = c
	if p.anonymous, err = client.New(c.URL(), "", client.Trust{CA: c.CA()}); err != nil {
		p.Fatal(err)
	}
	p.Cleanup(p.anonymous.Close)
}

func (p *testServer) clock() time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.now
}

func (p *testServer) advance(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.now = p.now.Add(d)
}

func (p *testServer) addSecrets(secrets ...string) { p.secrets = append(p.secrets, secrets...) }

func (p *testServer) newKeyClient(s api.Scope) *client.Client {
	p.Helper()
	return p.anonymous.WithToken(p.newKeySecret(s))
}

func (p *testServer) newKeySecret(s api.Scope) string {
	p.Helper()
	k := must(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: s})
	})
	p.addSecrets(k.Secret)
	return k.Secret
}

func must[T any](p *testServer, f func(context.Context) (T, error)) T {
	p.Helper()
	v, err := f(p.Context())
	if err != nil {
		p.Fatal(err)
	}
	return v
}

// mustList returns the first page of an unfiltered list.
func mustList[F, T any](p *testServer, list func(context.Context, F) (api.Page[T], error)) []T {
	p.Helper()
	return must(p, func(ctx context.Context) (api.Page[T], error) { return list(ctx, *new(F)) }).Items
}

// wantProblem fails the test unless err is a problem with the given code.
func (p *testServer) wantProblem(err error, code api.Code) *api.Problem {
	p.Helper()
	if !api.IsCode(err, code) {
		p.Fatalf("got %v, want %s", err, code)
	}
	return err.(*api.Problem)
}

func (p *testServer) ok(err error) {
	p.Helper()
	if err != nil {
		p.Fatal(err)
	}
}

func (p *testServer) registration(uuid string) api.Registration {
	p.Helper()
	return must(p, func(ctx context.Context) (api.Registration, error) { return p.admin.Registration(ctx, uuid) })
}

func (p *testServer) bootRecord(mac string) api.BootRecord {
	p.Helper()
	return must(p, func(ctx context.Context) (api.BootRecord, error) { return p.admin.BootRecord(ctx, mac) })
}

// auditHead returns the position and hash of the last change. Refusals, which are written in
// the background, do not count.
func (p *testServer) auditHead() string {
	p.Helper()
	v := must(p, p.admin.VerifyAudit)
	if !v.OK {
		p.Fatalf("the audit chain is broken at %d: %s", v.BrokenAt, v.Reason)
	}
	for e, err := range api.Each(p.Context(), p.admin.Audit, api.AuditFilter{NewestFirst: true}) {
		if p.ok(err); !api.IsRefusalSubject(e.Subject) {
			return fmt.Sprint(e.Seq, e.Hash)
		}
	}
	return ""
}

// addBootImage adds a small image and a policy that boots it.
func (p *testServer) addBootImage() api.Image {
	p.Helper()
	i := api.Image{Name: "linux-1", Kind: api.LinuxImage, Variants: []api.ImageVariant{{Arch: "amd64"}}}
	for _, role := range []string{"kernel", "initrd", "rootfs"} {
		b := []byte("the content of " + role)
		d := image.DigestOf(b)
		p.ok(p.admin.PutBlob(p.Context(), d, int64(len(b)), bytes.NewReader(b)))
		i.Variants[0].Files = append(i.Variants[0].Files, api.ImageFile{Role: role, Digest: d, Size: int64(len(b))})
	}
	i = must(p, func(ctx context.Context) (api.Image, error) { return p.admin.AddImage(ctx, i) })
	pol := api.DefaultBootPolicy()
	pol.EnrollmentImage = &api.ImageRef{Name: i.Name}
	pol.Networks = []api.AdminNetwork{{Name: "lab", Prefix: "10.77.0.0/24", Start: "10.77.0.100", End: "10.77.0.103", Gateway: "10.77.0.1", Interface: "br0"}}
	must(p, func(ctx context.Context) (api.BootPolicy, error) { return p.admin.SetBootPolicy(ctx, pol) })
	return i
}

// A bareMachine is a machine with empty disks, as a booter sees it.
type bareMachine struct {
	zfs           *api.ZFSImplementation // nil if the machine reports none
	installArch   string
	p             *testServer
	uuid, mac     string
	serial        string
	session, addr string
	private       []byte
	public        string
	disks         []api.Disk
}

func (p *testServer) newBareMachine(n int) *bareMachine {
	p.Helper()
	m := &bareMachine{p: p, uuid: fmt.Sprintf("4c4c4544-0042-4a10-8054-%012x", n), mac: fmt.Sprintf("52:54:00:00:00:%02x", n), serial: fmt.Sprintf("SN-%04d", n)}
	for i := range 2 {
		m.disks = append(m.disks, api.Disk{Path: fmt.Sprintf("/dev/vd%c", 'b'+i), Vendor: "ACME", Model: "Disk", Serial: fmt.Sprintf("D%d-%d", n, i),
			Size: 8 << 30, Transport: "virtio"})
	}
	m.boot()
	return m
}

// boot simulates a power-on, with a new session and key pair.
func (m *bareMachine) boot() {
	m.p.Helper()
	private, public, err := setup.GenerateKey()
	m.p.ok(err)
	m.private, m.public = private, setup.EncodePublicKey(public)
	m.session = fmt.Sprintf("%032x", sessions.Add(1))
}

var sessions atomic.Int64

// reportSighting reports the machine as a booter would and returns its boot record.
func (m *bareMachine) reportSighting() api.BootRecord {
	m.p.Helper()
	rs := must(m.p, func(ctx context.Context) ([]api.BootRecord, error) {
		return m.p.booter.ReportSightings(ctx, "b1", []api.Sighting{{MAC: m.mac, Arch: 7, Interface: "br0", At: m.p.clock()}})
	})
	if len(rs) != 1 || rs[0].MAC != m.mac {
		m.p.Fatalf("sighting %s led to %+v", m.mac, rs)
	}
	m.addr = rs[0].Address
	return rs[0]
}

const bootPassword = "planted-bus-password"

func (m *bareMachine) sysinfo() json.RawMessage {
	b, err := json.Marshal(map[string]any{
		"UUID": m.uuid, "Hostname": "bare", "Manufacturer": "ACME", "Product": "Server 1", "Serial Number": m.serial, "MiB of Memory": 2048,
		"Boot Parameters":    map[string]string{"muster.bus": "guest:" + bootPassword + ":10.77.0.1:5672", "rabbitmq": "guest:" + bootPassword + ":10.77.0.1:5672", "root_shadow": bootPassword},
		"Network Interfaces": map[string]any{"eth0": map[string]any{"MAC Address": m.mac, "ip4addr": m.addr, "Link Status": "up", "NIC Names": []string{"admin"}}},
		"Muster":             map[string]any{"public_key": m.public, "version": "1", "macs": []string{m.mac}, "boot_mac": m.mac, "firmware": "uefi", "zfs": m.zfs, "install_arch": m.installArch},
	})
	m.p.ok(err)
	return b
}

func (m *bareMachine) announcement() api.Announcement {
	return api.Announcement{ServerUUID: m.uuid, MAC: m.mac, Session: m.session, Source: m.addr, PublicKey: m.public, Booter: "b1", Sysinfo: m.sysinfo()}
}

func (m *bareMachine) announce() (api.Announced, error) {
	return m.p.enroll.Announce(m.p.Context(), m.announcement())
}

func (m *bareMachine) survey() error {
	return m.p.enroll.Survey(m.p.Context(), m.uuid, api.Survey{Session: m.session, Disks: m.disks})
}

// readyForApproval announces and surveys the machine and returns its setup plan.
func (m *bareMachine) readyForApproval() api.SetupPlan {
	m.p.Helper()
	m.reportSighting()
	a, err := m.announce()
	m.p.ok(err)
	if a.State != api.AwaitingSetup || !a.Survey {
		m.p.Fatalf("announced: %+v", a)
	}
	m.p.ok(m.survey())
	return must(m.p, func(ctx context.Context) (api.SetupPlan, error) {
		return m.p.admin.PlanSetup(ctx, m.uuid, api.SetupRequest{})
	})
}

// startSetup brings the machine to the state setting_up.
func (m *bareMachine) startSetup() api.SetupGrant {
	m.p.Helper()
	plan := m.readyForApproval()
	return must(m.p, func(ctx context.Context) (api.SetupGrant, error) {
		return m.p.admin.ApproveSetup(ctx, m.uuid, api.SetupApproval{Plan: plan.Digest, Confirm: m.serial})
	})
}

func (m *bareMachine) takeBundle(epoch int64) (api.TakenBundle, error) {
	return m.p.booter.TakeBundle(m.p.Context(), m.uuid, api.TakeRequest{Epoch: epoch, Session: m.session})
}

// openBundle takes the bundle and decrypts it as the machine would.
func (m *bareMachine) openBundle(epoch int64) setup.Bundle {
	m.p.Helper()
	taken, err := m.takeBundle(epoch)
	m.p.ok(err)
	if taken.Script != setup.Script {
		m.p.Fatalf("script: %q", taken.Script)
	}
	order, err := setup.ParseOrder(taken.Env)
	m.p.ok(err)
	b, err := setup.Open(m.private, order.Bundle)
	m.p.ok(err)
	m.p.ok(order.Check(b))
	m.p.addSecrets(b.APIKey, string(b.ProofKey), string(b.Tickets.Console))
	for _, k := range [][]byte{b.ProofKey, b.Tickets.Console, b.Tickets.Metadata, b.Tickets.Move} {
		if len(k) != 32 {
			m.p.Fatalf("a key of %d bytes", len(k))
		}
		m.p.addSecrets(base64.StdEncoding.EncodeToString(k), base64.RawURLEncoding.EncodeToString(k))
	}
	return b
}

// complete reports a successful setup. others lists additional NICs that the booter
// saw.
func (m *bareMachine) complete(b setup.Bundle, others ...string) error {
	return m.p.booter.SetupComplete(m.p.Context(), m.uuid, api.SetupOutcome{
		Epoch: b.Epoch, Session: m.session, Proof: setup.Proof(b.ProofKey, m.uuid, b.Epoch), MACs: append(others, m.mac)})
}

func TestMain(m *testing.M) {
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	if dir := os.Getenv("MUSTERD_TEST_DIR"); dir != "" {
		os.Exit(runChild(dir))
	}
	code := m.Run()
	stopCluster()
	os.Exit(code)
}

// checkNoSecrets fails the test if text contains a known secret.
func (p *testServer) checkNoSecrets(where, text string) {
	p.Helper()
	for _, s := range p.secrets {
		if strings.Contains(text, s) {
			p.Errorf("%s contains a secret: …%s…", where, s[:min(6, len(s))])
		}
	}
}

// walkStateFiles calls f for each file in the state directory except the keys and the
// first-login file.
func (p *testServer) walkStateFiles(f func(path string, content string)) {
	p.Helper()
	p.ok(filepath.WalkDir(p.dir, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() || strings.HasSuffix(path, ".key") || path == control.FirstLoginFile(p.dir) {
			return err
		}
		b, err := os.ReadFile(path)
		f(path, string(b))
		return err
	}))
}
