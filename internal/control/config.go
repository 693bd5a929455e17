package control

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/sso"
)

// Config configures a control plane. Only Dir is required.
type Config struct {
	Dir       string   // state directory: master key, images and the SQLite file
	Store     string   // the database's location, as for db.ParseLocation; default DIR/muster.db
	Blobs     string   // s3://BUCKET[/PREFIX] for images and audit archives; default in Dir
	Listen    string   // host:port; default 127.0.0.1:8443
	Advertise string   // https://host:port that machines use; default derived from Listen and Names
	Names     []string // names and addresses for the server certificate, in addition to loopback
	Log       *slog.Logger
	// MasterKeyFile is an existing file that holds the master key. If it is empty, DIR/master.key is
	// used, and created if necessary.
	MasterKeyFile string
	// BootID is the kernel's boot ID on this server. The control plane uses it to recognize which node
	// of the fleet it is running on. If BootID is empty, it assumes that it runs outside the fleet.
	BootID string
	// Now replaces the control plane's clock, for simulations. If Now is nil, the control plane's clock
	// starts at the time that SystemClock gives, and does not follow later jumps of SystemClock.
	// SystemClock defaults to time.Now.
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
	// OutageAfter is how long a node must be silent before the control plane raises the
	// event node.outage_began. The default is delivery.DefaultOutageAfter.
	OutageAfter time.Duration
	// Budget is the disruption budget until an operator sets one. The default is
	// api.DefaultBudget.
	Budget *api.Budget
	// Provider returns the driver for the external service at url, in which the control plane creates
	// and revokes credentials for nodes. The default is provider.New.
	Provider func(kind api.ProviderKind, url string) (provider.Provider, error)
	// AuditRetention is how long audit entries stay in the database before they are archived.
	// The default is store.DefaultAuditRetention.
	AuditRetention time.Duration
	// WebhookAllow lists exceptions to the rule that webhooks may not connect to loopback, link-local
	// or cloud metadata addresses.
	WebhookAllow []netip.Prefix
	// BMCAllow is like WebhookAllow, for the addresses of BMCs.
	BMCAllow []netip.Prefix
	// ProviderAllow is like WebhookAllow, for the credential providers that are reached over HTTP.
	ProviderAllow []netip.Prefix
	// ProxyFrom lists the networks of load balancers. Their connections must begin with a
	// PROXY protocol header, which gives the client's address.
	ProxyFrom []netip.Prefix
}

// withDefaults fills in the settings that have a fixed default.
func (c Config) withDefaults() Config {
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	c.Listen = cmp.Or(c.Listen, "127.0.0.1:8443")
	c.Budget = cmp.Or(c.Budget, &api.DefaultBudget)
	c.HeartbeatInterval = cmp.Or(c.HeartbeatInterval, 30*time.Second)
	return c
}

// storeURL returns the connection string of the database, or the URL of the default SQLite file.
func (c Config) storeURL() string {
	if c.Store == "" {
		return db.FilePrefix + filepath.Join(c.Dir, "muster.db")
	}
	// If the database has moved, the hosts that were last saved in Dir replace the configured ones.
	return selfhost.FollowedURL(c.Dir, c.Store)
}

// CheckStore returns an error if Store is malformed. The error does not quote Store, which may contain
// a password.
func (c Config) CheckStore() error {
	_, err := db.ParseLocation(c.storeURL())
	return err
}

// storeLocation returns where the database is. It ignores a parse error, so call CheckStore first.
func (c Config) storeLocation() db.Location {
	at, _ := db.ParseLocation(c.storeURL())
	return at
}

// resolveURL returns the advertised URL and the names that the server certificate
// must cover.
func (c Config) resolveURL() (advertised string, names []string, err error) {
	host, port, err := net.SplitHostPort(c.Listen)
	if err != nil {
		return "", nil, fmt.Errorf("listen address %q is not HOST:PORT: %w", c.Listen, err)
	}
	names = slices.Clone(c.Names)
	defaultHost := "127.0.0.1"
	if len(names) > 0 {
		defaultHost = names[0]
	}
	ip := net.ParseIP(host) // nil for a host name, which is neither unspecified nor loopback
	if host != "" && !ip.IsUnspecified() {
		names = append(names, host)
		if !ip.IsLoopback() || len(c.Names) == 0 {
			defaultHost = host // a specific listen address is known to be reachable
		}
	}
	if c.Advertise == "" {
		advertised = "https://" + net.JoinHostPort(strings.Trim(defaultHost, "[]"), port)
		return advertised, names, checkServerNames(names)
	}
	u, ok := parseOrigin(c.Advertise)
	if !ok {
		return "", nil, errors.New("the advertised address must have exactly the form https://HOST:PORT, because machines receive it verbatim")
	}
	advertised = u.Scheme + "://" + u.Host
	names = append(names, u.Hostname())
	return advertised, names, checkServerNames(names)
}

// parseOrigin parses a URL of the form https://HOST[:PORT].
func parseOrigin(rawURL string) (u *url.URL, ok bool) {
	u, err := url.Parse(rawURL)
	if err != nil {
		return nil, false
	}
	if u.Scheme != "https" || u.Hostname() == "" || u.User != nil {
		return nil, false
	}
	hasPath := u.Path != "" && u.Path != "/"
	hasQuery := u.RawQuery != "" || u.ForceQuery
	if hasPath || hasQuery || u.Fragment != "" {
		return nil, false
	}
	return u, u.Port() == "" || validPort(u.Port())
}

func validPort(port string) bool {
	n, err := strconv.ParseUint(port, 10, 16)
	return err == nil && n > 0
}

var dnsName = regexp.MustCompile(`^([A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?)(\.[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?)*$`)

// checkServerNames rejects names that are invalid in a certificate. Clients reject a
// whole certificate if one name is invalid.
func checkServerNames(names []string) error {
	for _, n := range names {
		n = strings.Trim(n, "[]")
		isHostName := len(n) <= 253 && dnsName.MatchString(n)
		if net.ParseIP(n) == nil && !isHostName {
			return fmt.Errorf("%.80q is neither an address nor a host name (use letters, digits, hyphens and dots; write international names as xn--…)", n)
		}
	}
	return nil
}
