package provider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/sys/safego"
)

const (
	connectTimeout  = 5 * time.Second
	maxMessageBytes = 1 << 20
)

// postgresURL captures the hosts and the database of a URL. net/url cannot parse a URL with several hosts.
var postgresURL = regexp.MustCompile(`^postgres(?:ql)?://[^/]*@([^/@?#]+)/+([^?#/][^?#]*)(?:[?#].*)?$`)

// parsePostgreSQL extracts the hosts and the database from a URL. It does not use pgx, because pgx also reads
// the certificate files that the URL names. A replica that lacks those files must still be able to deliver
// declarations, which contain the hosts.
func parsePostgreSQL(text string) (Location, error) {
	m := postgresURL.FindStringSubmatch(text)
	if m == nil {
		return nil, errURLForm(api.ProviderPostgreSQL)
	}
	database, err := url.PathUnescape(strings.TrimRight(m[2], "/"))
	if err != nil {
		return nil, errURLForm(api.ProviderPostgreSQL)
	}
	p := postgresql{url: text, database: database}
	for host := range strings.SplitSeq(m[1], ",") {
		u, err := url.Parse("//" + host)
		if err != nil {
			return nil, errURLForm(api.ProviderPostgreSQL)
		}
		if u.Hostname() == "" {
			return nil, errURLForm(api.ProviderPostgreSQL)
		}
		p.hosts = append(p.hosts, net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "5432")))
	}
	return p, nil
}

func (p postgresql) open(*egress.Sender) Provider { return p }

// Address implements Location.
func (p postgresql) Address() string { return strings.Join(p.hosts, ",") + "/" + p.database }

// Values implements Location.
func (p postgresql) Values(r Role) map[string]string {
	host, port, _ := net.SplitHostPort(p.hosts[0]) // cannot fail, because parsePostgreSQL built the string
	return map[string]string{
		"user":     r.Name,
		"password": r.Secret,
		"host":     host,
		"port":     port,
		"hosts":    strings.Join(p.hosts, ","),
		"database": p.database,
	}
}

// withConfig calls the function use with the connection settings. It returns that function's error,
// with the password hidden.
func (p postgresql) withConfig(use func(*pgx.ConnConfig) error) error {
	// Check the URL first, because pgx would take a part of some malformed passwords for the host, and
	// quote that part in its errors.
	if _, err := db.ParseLocation(p.url); err != nil {
		return fmt.Errorf("cannot use the provider's URL: %w", err)
	}
	conf, err := pgx.ParseConfig(p.url)
	if err != nil {
		return errors.New("cannot parse the provider's URL") // omit err, which may contain the password
	}
	conf.ConnectTimeout, conf.ValidateConnect = connectTimeout, nil
	conf.BuildFrontend = func(r io.Reader, w io.Writer) *pgproto3.Frontend {
		f := pgproto3.NewFrontend(r, w)
		f.SetMaxBodyLen(maxMessageBytes)
		return f
	}
	if err = use(conf); err == nil {
		return nil
	}
	text := err.Error()
	if conf.Password != "" { // a server that received the password in clear text could echo it
		text = strings.ReplaceAll(text, conf.Password, "(hidden)")
	}
	return fmt.Errorf("%.1000s", strings.Join(strings.Fields(text), " "))
}

// withPrimary calls the function use with a connection to the first server that is not a standby.
func (p postgresql) withPrimary(ctx context.Context, use func(*pgx.Conn) error) error {
	return p.withConfig(func(conf *pgx.ConnConfig) error {
		conf.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsPrimary
		c, err := pgx.ConnectConfig(ctx, conf)
		if err != nil {
			return err
		}
		defer c.Close(ctx)
		return use(c)
	})
}

// A server is a connection to one address of one host in the URL.
type server struct {
	*pgx.Conn
	address string
	standby bool
}

// wrapError adds the server's address to err. It returns nil for nil.
func (s server) wrapError(err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", s.address, err)
	}
	return nil
}

// eachServer calls f for all servers at once, so that a slow one does not delay the others.
func eachServer(all []server, f func(server) error) error {
	return inParallel(len(all), func(i int) error { return all[i].wrapError(f(all[i])) })
}

func inParallel(n int, f func(i int) error) error {
	failures := make([]error, n)
	var all sync.WaitGroup
	for i := range n {
		safego.Go(&all, func() { failures[i] = safego.Call(func() error { return f(i) }) })
	}
	all.Wait()
	return errors.Join(failures...)
}

// withServers connects to all servers in the URL, and passes those that respond to the function use,
// provided that one of them is a primary. Even if that function succeeds, an unreachable server is an
// error, because nodes may still be able to reach it.
func (p postgresql) withServers(ctx context.Context, use func(primaries, standbys []server) error) error {
	return p.withConfig(func(conf *pgx.ConnConfig) error {
		hosts := splitByHost(conf)
		connected := make([][]server, len(hosts))
		unreachable := inParallel(len(hosts), func(i int) (err error) {
			connected[i], err = connectHost(ctx, hosts[i])
			return err
		})
		var primaries, standbys []server
		for _, s := range slices.Concat(connected...) {
			defer s.Close(ctx)
			if s.standby {
				standbys = append(standbys, s)
			} else {
				primaries = append(primaries, s)
			}
		}
		if len(primaries) == 0 {
			return cmp.Or(unreachable, errors.New("every server in the URL is a standby; add the primary"))
		}
		if unreachable != nil {
			unreachable = fmt.Errorf("start this server, or remove it from the URL (muster secret provider add --replace): %w", unreachable)
		}
		return errors.Join(use(primaries, standbys), unreachable)
	})
}

// splitByHost returns settings for each host. pgx lists further hosts as fallbacks. A fallback for the same
// host, such as from TLS to plain text for sslmode=prefer, stays with that host.
func splitByHost(conf *pgx.ConnConfig) (all []*pgx.ConnConfig) {
	first := &pgconn.FallbackConfig{Host: conf.Host, Port: conf.Port, TLSConfig: conf.TLSConfig}
	for _, f := range append([]*pgconn.FallbackConfig{first}, conf.Fallbacks...) {
		if n := len(all); n > 0 && all[n-1].Host == f.Host && all[n-1].Port == f.Port {
			all[n-1].Fallbacks = append(all[n-1].Fallbacks, f)
			continue
		}
		c := conf.Copy()
		c.Host, c.Port = f.Host, f.Port
		c.TLSConfig = f.TLSConfig
		c.Fallbacks = nil
		all = append(all, c)
	}
	return all
}

// connectHost connects to every address of a host, because one name may stand for a whole
// cluster. It tries IPv6 only if IPv4 reaches no server, because both usually lead to the same servers.
// If only some addresses fail, it returns the other connections together with the error.
func connectHost(ctx context.Context, conf *pgx.ConnConfig) (connected []server, err error) {
	lookup, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	addresses, err := conf.LookupFunc(lookup, conf.Host)
	for _, ipv6 := range []bool{false, true} {
		family := slices.DeleteFunc(slices.Clone(addresses), func(a string) bool { return strings.Contains(a, ":") != ipv6 })
		all := make([]server, len(family))
		failure := inParallel(len(all), func(i int) (err error) {
			all[i], err = connectAddress(ctx, conf, family[i])
			return err
		})
		connected = slices.DeleteFunc(all, func(s server) bool { return s.Conn == nil })
		if len(connected) > 0 {
			return connected, failure
		}
		err = errors.Join(err, failure)
	}
	return nil, err
}

func connectAddress(ctx context.Context, conf *pgx.ConnConfig, address string) (s server, err error) {
	conf = conf.Copy()
	conf.LookupFunc = func(context.Context, string) ([]string, error) { return []string{address}, nil }
	s.address = net.JoinHostPort(address, strconv.Itoa(int(conf.Port)))
	ctx, cancel := context.WithTimeout(ctx, 2*connectTimeout)
	defer cancel()
	if s.Conn, err = pgx.ConnectConfig(ctx, conf); err != nil {
		return server{}, err
	}
	if err := s.QueryRow(ctx, "SELECT pg_is_in_recovery()").Scan(&s.standby); err != nil {
		s.Close(ctx)
		return server{}, s.wrapError(err)
	}
	return s, nil
}
