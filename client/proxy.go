package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"unicode"

	"golang.org/x/net/http/httpproxy"
)

// ParseProxyURL returns the value of the proxy variable name as a complete URL, or "" if it is
// empty. Its error does not quote the value.
func ParseProxyURL(name, value string) (string, error) {
	if value == "" {
		return "", nil
	}
	if !strings.Contains(value, "://") {
		value = "http://" + value
	}
	u, err := url.Parse(strings.TrimSuffix(value, "/"))
	// After an unescaped / ? or # in a password, its beginning would be taken for the port.
	if err != nil || u.Hostname() == "" || u.Path+u.RawQuery+u.Fragment != "" || !slices.Contains([]string{"http", "https", "socks5", "socks5h"}, u.Scheme) {
		return "", fmt.Errorf("%s must have the form http://[USER:PASSWORD@]HOST:PORT, with special characters in the password percent-encoded", name)
	}
	return u.String(), nil
}

// ExceptThisHost returns a Proxy function for an http.Transport. It chooses as proxy does, except that
// it reaches the addresses of this host directly, and their names in /etc/hosts.
func ExceptThisHost(proxy func(*http.Request) (*url.URL, error)) func(*http.Request) (*url.URL, error) {
	return func(r *http.Request) (*url.URL, error) {
		chosen, err := proxy(r)
		if err != nil {
			return nil, err
		}
		if chosen != nil && isThisHost(r.Context(), r.URL.Hostname()) {
			return nil, nil
		}
		return chosen, nil
	}
}

// withoutDNS knows only /etc/hosts. Behind a proxy, a DNS query may have to time out.
var withoutDNS = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
	return nil, errors.ErrUnsupported
}}

// isThisHost reports false if it cannot tell.
func isThisHost(ctx context.Context, host string) bool {
	addresses, _ := withoutDNS.LookupIP(ctx, "ip", host)
	if len(addresses) == 0 {
		return false
	}
	own, _ := net.InterfaceAddrs()
	return addresses[0].IsLoopback() || slices.ContainsFunc(own, func(a net.Addr) bool {
		network, ok := a.(*net.IPNet)
		return ok && network.IP.Equal(addresses[0])
	})
}

// checkProxyEnvironment refuses a malformed https_proxy that applies to one of addresses.
// net/http would ignore it, or dial a part of it, which may belong to the password.
func checkProxyEnvironment(addresses []string) error {
	config := httpproxy.FromEnvironment()
	_, malformed := ParseProxyURL("https_proxy", config.HTTPSProxy)
	if malformed == nil {
		return nil
	}
	config.HTTPSProxy = "http://proxy" // any valid value shows where no_proxy applies
	for _, address := range addresses {
		if u, err := url.Parse(address); err == nil {
			if proxy, _ := config.ProxyFunc()(u); proxy != nil && !isThisHost(context.Background(), u.Hostname()) {
				return malformed
			}
		}
	}
	return nil
}

// separateProxyTLS makes transport verify an https:// proxy by roots, or by the system's CAs if
// that is nil. net/http would use the control plane's TLS configuration for the proxy too, with
// its CA and the node's certificate. The transport is therefore told that the proxy speaks plain
// HTTP, and its dialer adds the TLS.
func separateProxyTLS(transport *http.Transport, roots *x509.CertPool) {
	var usesTLS sync.Map // by a proxy's HOST:PORT
	choose, dial := transport.Proxy, transport.DialContext
	transport.Proxy = func(r *http.Request) (*url.URL, error) {
		proxy, err := choose(r)
		if err != nil || proxy == nil {
			return nil, err
		}
		if proxy.Scheme != "https" {
			usesTLS.Delete(proxy.Host) // the setting may have changed
			return proxy, nil
		}
		address := net.JoinHostPort(proxy.Hostname(), cmp.Or(proxy.Port(), "443"))
		if strings.ContainsFunc(address, func(r rune) bool { return r > unicode.MaxASCII }) {
			// net/http would dial another spelling, and send the password without TLS.
			return nil, errors.New("the name of an https:// proxy must be in ASCII; use its xn-- form")
		}
		usesTLS.Store(address, true)
		return &url.URL{Scheme: "http", User: proxy.User, Host: address}, nil
	}
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		_, secure := usesTLS.Load(address)
		conn, err := dial(ctx, network, address)
		if err != nil || !secure {
			return conn, err
		}
		ctx, cancel := context.WithTimeout(ctx, transport.TLSHandshakeTimeout)
		defer cancel()
		host, _, _ := net.SplitHostPort(address) // it was just dialed
		encrypted := tls.Client(conn, &tls.Config{ServerName: host, RootCAs: roots})
		if err := encrypted.HandshakeContext(ctx); err != nil {
			conn.Close()
			// Not wrapped, or callers would blame the control plane's certificate.
			return nil, fmt.Errorf("TLS handshake with the proxy %s, which is verified by the system's CAs: %v", address, err)
		}
		return encrypted, nil
	}
}
