package db

import (
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// DefaultPort is PostgreSQL's usual port.
const DefaultPort = 5432

// Servers says where a database is.
type Servers struct {
	// Local is set if the database is on this machine.
	Local bool
	// Primary is the address of the server that takes the writes. It is invalid for a file or a
	// UNIX socket.
	Primary netip.AddrPort
	// Hosts are the names and addresses that connections are made to.
	Hosts []string
	// Cluster is the primary's cluster_name.
	Cluster string
}

// Servers returns the location of the database, as of the last time that d connected to it.
func (d *DB) Servers() Servers {
	p, is := d.engine.(*postgres)
	if !is {
		return Servers{Local: true}
	}
	p.monitor.mu.Lock()
	address, config := p.monitor.primary, p.monitor.target
	s := Servers{Cluster: p.monitor.cluster}
	p.monitor.mu.Unlock()
	for _, server := range servers(&config.Config) {
		if !slices.Contains(s.Hosts, server.Host) {
			s.Hosts = append(s.Hosts, server.Host)
		}
	}
	primary, err := netip.ParseAddrPort(address)
	if err != nil {
		s.Local = address != "" // an address without a port is the path of a UNIX socket
		return s
	}
	s.Primary, s.Local = primary, IsOwnAddress(primary.Addr())
	return s
}

// IsOwnAddress reports whether a is an address of this machine.
func IsOwnAddress(a netip.Addr) bool {
	own, _ := net.InterfaceAddrs() // after an error, only loopback addresses are recognized
	return a.IsLoopback() || slices.ContainsFunc(own, func(o net.Addr) bool {
		n, is := o.(*net.IPNet)
		return is && n.IP.Equal(a.AsSlice())
	})
}

// withSettings appends settings to the PostgreSQL connection string text, where they override earlier
// settings of the same name. It does not quote values if text has the form "name=value name=value"
// instead of being a URL, so they must need no quoting.
func withSettings(text string, settings url.Values) string {
	text = strings.TrimSpace(text)
	if !postgresURI.MatchString(text) {
		for name := range settings {
			text += " " + name + "=" + settings.Get(name)
		}
		return text
	}
	if strings.Contains(text, "?") {
		return text + "&" + settings.Encode()
	}
	return text + "?" + settings.Encode()
}

// WithHosts returns a PostgreSQL connection string for the same database on other hosts, at
// DefaultPort.
func WithHosts(text string, hosts []string) string {
	return withSettings(text, url.Values{"host": {strings.Join(hosts, ",")}, "port": {strconv.Itoa(DefaultPort)}})
}

// SetHosts makes new connections go to the given hosts, at DefaultPort. d must be a PostgreSQL database.
func (d *DB) SetHosts(hosts []string) error {
	m := d.engine.(*postgres).monitor
	config, err := parsePostgres(WithHosts(m.config.ConnString(), hosts))
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.target = config.ConnConfig
	return nil
}

// portableSetting matches the settings of a connection string that loginURL copies. All mean the same
// on another machine, except sslrootcert, which RemoteURL replaces with the file's content.
var portableSetting = regexp.MustCompile(`(?:^|[?&\s])(sslmode|sslrootcert|channel_binding|require_auth|connect_timeout)\s*=\s*'?([^\s&']+)`)

// loginURL returns a URL that connects to the servers in config as the given user, and to the given
// database. The URL contains none of config's credentials.
func loginURL(config *pgx.ConnConfig, user *url.Userinfo, database string) (u url.URL) {
	var hosts []string
	settings := url.Values{}
	for _, s := range servers(&config.Config) {
		if strings.HasPrefix(s.Host, "/") { // the directory of a UNIX socket
			settings.Set("host", s.Host)
			settings.Set("port", strconv.Itoa(int(s.Port)))
		} else {
			hosts = append(hosts, net.JoinHostPort(s.Host, strconv.Itoa(int(s.Port))))
		}
	}
	for _, m := range portableSetting.FindAllStringSubmatch(config.ConnString(), -1) {
		if value, err := url.PathUnescape(m[2]); err == nil {
			settings.Set(m[1], value)
		}
	}
	return url.URL{Scheme: "postgres", User: user, Host: strings.Join(slices.Compact(hosts), ","), Path: "/" + database, RawQuery: settings.Encode()}
}

// RemoteURL returns the URL with which another replica reaches the PostgreSQL database, using the
// given login and password.
// sameMachine says that the other replica runs on this machine, and so can use a local address. If
// this process verifies the server with a file of CA certificates, rootCA is the content of that file,
// and the URL omits its path.
func (d *DB) RemoteURL(login, password string, sameMachine bool) (text, rootCA string, err error) {
	m := d.engine.(*postgres).monitor
	m.mu.Lock()
	config := m.target
	m.mu.Unlock()
	isLocal := func(s *pgconn.FallbackConfig) bool {
		a, _ := netip.ParseAddr(s.Host)
		return strings.HasPrefix(s.Host, "/") || s.Host == "localhost" || a.IsLoopback()
	}
	if !sameMachine && slices.ContainsFunc(servers(&config.Config), isLocal) {
		return "", "", fmt.Errorf("this replica reaches PostgreSQL at %s, which other machines cannot; "+
			"put the server's address in MUSTER_STORE", config.Host)
	}
	u := loginURL(config, url.UserPassword(login, password), config.Database)
	settings := u.Query()
	if file := settings.Get("sslrootcert"); file != "" && file != "system" {
		pem, err := os.ReadFile(file)
		if err != nil {
			return "", "", err
		}
		settings.Del("sslrootcert")
		rootCA, u.RawQuery = string(pem), settings.Encode()
	}
	return u.String(), rootCA, nil
}
