// Package control runs the control plane. It combines the database, the master key, the blob
// storage and the background loops into the service behind the HTTP API.
//
// State transitions are decided by package lifecycle, and all database writes go
// through package fleet. A secret that is issued once must never be logged, stored in the
// clear or returned a second time, except to a retry of the same request (see ExecuteOnce).
package control

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/refusal"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/sso"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/flock"
	"muster.internal/internal/sys/steady"
)

// Config configures a control plane. Only Dir is required.
type Config struct {
	Dir       string   // state directory: master key, images and the SQLite file
	Store     string   // see db.ParseLocation; default DIR/muster.db
	Blobs     string   // s3://BUCKET[/PREFIX] for images and audit archives; default in Dir
	Listen    string   // host:port; default 127.0.0.1:8443
	Advertise string   // https://host:port that machines use; default derived from Listen and Names
	Names     []string // names and addresses for the server certificate, in addition to loopback
	Log       *slog.Logger
	// MasterKeyFile holds the master key, and is never created. The default is DIR/master.key.
	MasterKeyFile string
	// BootID is the kernel's boot ID, by which the control plane recognizes the node on which it
	// runs. If it is empty, it runs on none.
	BootID string
	// Now replaces the control plane's clock, for simulations. By default that clock starts at
	// SystemClock, whose default is time.Now, and ignores its steps.
	Now, SystemClock func() time.Time
	// Site configures the certificate and address for browsers.
	Site SiteConfig
	// SSO configures single sign-on. The zero value disables it.
	SSO sso.Config
	// Rand is the source of IDs and secrets. The default is crypto/rand.
	Rand io.Reader
	// HeartbeatInterval is how often machines should send a heartbeat. The default is
	// 30 seconds.
	HeartbeatInterval time.Duration
	// DisconnectAfter is how long a node must be silent to raise the event disconnected. The
	// default is DefaultDisconnectAfter.
	DisconnectAfter time.Duration
	// Budget is the disruption budget until an operator sets one. The default is
	// api.DefaultBudget.
	Budget *api.Budget
	// Provider returns the driver that creates and revokes nodes' credentials
	// (grants). The default is provider.New.
	Provider func(kind api.ProviderKind, url string) (provider.Provider, error)
	// AuditRetention is how long audit entries stay in the database before they are archived.
	// The default is DefaultAuditRetention.
	AuditRetention time.Duration
	// WebhookAllow lists the loopback, link-local and metadata networks that webhooks may
	// nevertheless connect to.
	WebhookAllow []netip.Prefix
	// BMCAllow is like WebhookAllow, for the addresses of BMCs.
	BMCAllow []netip.Prefix
	// ProviderAllow is like WebhookAllow, for providers that are managed over HTTP.
	ProviderAllow []netip.Prefix
	// ProxyFrom lists the networks of load balancers. Their connections must begin with a
	// PROXY protocol header, which gives the client's address.
	ProxyFrom []netip.Prefix
}

// A Control is an open control plane. Call Start to serve HTTPS, or As to use it in
// process.
type Control struct {
	limits

	cfg    Config
	log    *slog.Logger
	now    func() time.Time
	clock  *steady.Clock // nil if Config.Now is set
	opened time.Time
	store  *fleet.Fleet
	blobs  *blob.Storage

	uptime    uptimeTracker
	quorums   quorumLoop
	masterKey keyState

	ticking    sync.Mutex    // keeps Tick from returning while another Tick is still running
	loggedStep time.Duration // guarded by ticking
	authority  *pki.Authority
	siteCert   *pki.SiteCertificate // nil unless configured
	sso        *sso.Client          // nil unless configured
	keys       *authCache
	locks      []*flock.Lock
	hub        *eventHub        // fans events out to subscribers
	watcher    *feedWatcher     // wakes long polls
	presence   *presenceTracker // tracks connected nodes
	stopping   atomic.Bool      // the server is ending its connections
	flaps      *flapTracker     // limits health events per node
	refusals   *refusalLog
	planning   *planLoop
	status     *statusCache
	metrics    *replicaMetrics
	replicas   *replicaSet
	url        string

	history     historyCache
	local       *localHistory // nil until the state is open
	generations generationCache

	webhookSender  *egress.Sender // also for the hooks of modules
	providerSender *egress.Sender

	databaseCheck, blobCheck sharedCheck // see Ready

	refreshingCA sync.Mutex // see refreshAuthority

	server *server // nil until Start

	closing sync.Once
	closed  error
}

func (c Config) storeURL() string {
	if c.Store == "" {
		return db.FilePrefix + filepath.Join(c.Dir, "muster.db")
	}
	return selfhost.FollowedURL(c.Dir, c.Store)
}

// CheckStore returns an error if Store is malformed. The error does not quote it.
func (c Config) CheckStore() error {
	_, err := db.ParseLocation(c.storeURL())
	return err
}

// storeLocation returns where the database is. Call CheckStore first.
func (c Config) storeLocation() db.Location {
	at, _ := db.ParseLocation(c.storeURL())
	return at
}

// Open opens the database and state directory. On first start it creates the CA, the
// master key and the first operator.
func Open(ctx context.Context, cfg Config) (*Control, error) {
	if cfg.Dir == "" {
		return nil, errors.New("a state directory is required")
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Listen == "" {
		cfg.Listen = "127.0.0.1:8443"
	}
	if cfg.Budget == nil {
		cfg.Budget = &api.DefaultBudget
	}
	if cfg.HeartbeatInterval == 0 {
		cfg.HeartbeatInterval = 30 * time.Second
	}
	c := &Control{
		cfg:      cfg,
		log:      cfg.Log,
		limits:   newLimits(cfg),
		presence: &presenceTracker{nodes: map[string]*nodePresence{}},
		flaps:    newFlapTracker(),
		refusals: &refusalLog{Aggregator: refusal.NewAggregator()},
		replicas: newReplicaSet(cfg.Dir, cfg.storeLocation().ReplicaLogin()),
	}
	c.openClock()
	c.opened = c.now()
	c.webhookSender = egress.NewSender(cfg.WebhookAllow, "--webhook-allow")
	c.providerSender = egress.NewSender(cfg.ProviderAllow, "--provider-allow")
	c.hub, c.watcher = newEventHub(c), newFeedWatcher(c)
	if err := c.openState(ctx); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

func (c *Control) openState(ctx context.Context) (err error) {
	if err := c.cfg.CheckStore(); err != nil {
		return err
	}
	if err := os.MkdirAll(c.cfg.Dir, 0o700); err != nil {
		return err
	}
	if err := c.lockAll(); err != nil {
		return err
	}
	names, err := c.resolveURL()
	if err != nil {
		return err
	}
	if err := c.openSite(); err != nil {
		return err
	}
	at := c.cfg.storeLocation()
	c.log.Info("opening the database", "engine", at.Engine(), "location", at.String())
	if c.cfg.MasterKeyFile == "" {
		if c.masterKey.identity, err = age.GenerateX25519Identity(); err != nil {
			return err
		}
	}
	self := store.Self{ReplicaID: c.replicas.id, BootID: c.cfg.BootID, FillLink: func(n *api.Node) { c.presence.fillLink(c.now(), n) }}
	if c.store, err = c.openAndMigrate(ctx, store.Options{Self: self, Rand: c.cfg.Rand, Log: c.log, InitialBudget: *c.cfg.Budget, AuditLimiter: c.auditLimiter}); err != nil {
		return err
	}
	if err := c.openAuthority(ctx, names); err != nil {
		return err
	}
	if err := c.openSSO(); err != nil {
		return err
	}
	if err := c.setClockFloor(ctx); err != nil {
		return err
	}
	if err := c.openBlobs(ctx); err != nil {
		return err
	}
	c.keys, c.planning = newAuthCache(c.store), newPlanLoop(c)
	c.status = newStatusCache(c)
	c.metrics = newReplicaMetrics(c)
	if err := c.openLocalHistory(ctx); err != nil {
		return err
	}
	c.store.OnCommit(c.observeCommit)
	return c.createFirstOperator(ctx)
}

func (c *Control) observeCommit(s db.CommitStats) {
	c.metrics.observeCommit(s)
	_ = c.local.record(s.Audited) // after a failure, saveLocalHistory tries again and reports it
}

// resolveURL sets the advertised URL and returns the names that the server certificate
// must cover.
func (c *Control) resolveURL() ([]string, error) {
	host, port, err := net.SplitHostPort(c.cfg.Listen)
	if err != nil {
		return nil, fmt.Errorf("listen address %q is not HOST:PORT: %w", c.cfg.Listen, err)
	}
	names := append([]string(nil), c.cfg.Names...)
	best := "127.0.0.1"
	if len(names) > 0 {
		best = names[0]
	}
	if ip := net.ParseIP(host); host != "" && (ip == nil || !ip.IsUnspecified()) {
		names = append(names, host)
		if ip == nil || !ip.IsLoopback() || len(c.cfg.Names) == 0 {
			best = host // a specific listen address is known to be reachable
		}
	}
	if c.cfg.Advertise == "" {
		c.url = "https://" + net.JoinHostPort(strings.Trim(best, "[]"), port)
		return names, checkServerNames(names)
	}
	u, ok := parseOrigin(c.cfg.Advertise)
	if !ok {
		return nil, errors.New("the advertised address must have exactly the form https://HOST:PORT, because machines receive it verbatim")
	}
	c.url = u.Scheme + "://" + u.Host
	names = append(names, u.Hostname())
	return names, checkServerNames(names)
}

// parseOrigin parses a URL of the form https://HOST[:PORT].
func parseOrigin(rawURL string) (u *url.URL, ok bool) {
	u, err := url.Parse(rawURL)
	return u, err == nil && u.Scheme == "https" && u.Hostname() != "" && (u.Path == "" || u.Path == "/") &&
		u.User == nil && u.RawQuery == "" && !u.ForceQuery && u.Fragment == "" && validPort(u.Port())
}

func validPort(port string) bool {
	n, err := strconv.ParseUint(port, 10, 16)
	return port == "" || err == nil && n > 0
}

var dnsName = regexp.MustCompile(`^([A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?)(\.[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?)*$`)

// checkServerNames rejects names that are invalid in a certificate. Clients reject a
// whole certificate if one name is invalid.
func checkServerNames(names []string) error {
	for _, n := range names {
		if n = strings.Trim(n, "[]"); net.ParseIP(n) == nil && (len(n) > 253 || !dnsName.MatchString(n)) {
			return fmt.Errorf("%.80q is neither an address nor a host name (use letters, digits, hyphens and dots; write international names as xn--…)", n)
		}
	}
	return nil
}

// Close stops serving, flushes buffered writes and closes the database.
func (c *Control) Close() error {
	c.closing.Do(func() {
		c.stopping.Store(true)
		if c.server != nil {
			c.server.stop()
		}
		c.webhookSender.Close()
		c.providerSender.Close()
		c.hub.close()
		c.watcher.close()
		c.status.close()
		if c.store != nil && c.store.Outdated() != nil {
			c.closed = c.store.Close() // it would refuse the buffered writes
		} else if c.store != nil {
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			defer cancel()
			c.closed = errors.Join(c.store.FlushLastSeen(ctx, c.now()), c.SaveLinks(ctx), c.saveRefusals(ctx, c.refusals.TakeAll), c.reportStopped(ctx), c.store.Close())
		}
		if c.local != nil {
			c.closed = errors.Join(c.closed, c.saveCheckpoint(), c.local.close())
		}
		for _, l := range c.locks {
			c.closed = errors.Join(c.closed, l.Close())
		}
	})
	return c.closed
}

// Kill simulates a power failure: it closes the control plane and discards buffered
// writes. It must not be called after Start.
func (c *Control) Kill() error {
	c.closing.Do(func() {
		c.hub.close()
		c.watcher.close()
		c.status.close()
		c.closed = errors.Join(c.store.Close(), c.local.close())
		for _, l := range c.locks {
			c.closed = errors.Join(c.closed, l.Close())
		}
	})
	return c.closed
}

// URL returns the URL at which machines reach the control plane.
func (c *Control) URL() string { return c.url }

// CA returns the trusted CA certificates in PEM format. There are several during a rotation.
func (c *Control) CA() []byte { return c.authority.PEM() }

// Fingerprint returns the hex SHA-256 fingerprint of the CA that signed the server certificate.
func (c *Control) Fingerprint() string { return c.authority.Fingerprint() }

// As implements httpapi.Service. It returns a session that acts as caller. The session
// checks no permissions; the code that calls As must do so.
func (c *Control) As(caller api.Caller) httpapi.Session { return session{c, caller} }

// A session binds the control plane's operations to one caller.
type session struct {
	*Control
	by api.Caller
}

func (s session) Version(context.Context) (api.Version, error) {
	now := s.now().UTC()
	return api.Version{Time: &now, Version: api.Build, Capability: api.Capability, URL: s.url, CA: string(s.authority.PEM())}, nil
}
