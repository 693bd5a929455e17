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

// ParseProxyURL validates the value of a proxy variable, such as https_proxy, and returns it as a
// complete URL. The default scheme is http, and an empty value yields "". The error names the
// variable, but does not quote the value, which may contain a password.
func ParseProxyURL(name, value string) (string, error) {
	if value == "" {
		return "", nil
	}
	if !strings.Contains(value, "://") {
		value = "http://" + value
	}
	errMalformed := fmt.Errorf("%s must have the form http://[USER:PASSWORD@]HOST:PORT, "+
		"with special characters in the password percent-encoded", name)
	u, err := url.Parse(strings.TrimSuffix(value, "/"))
	if err != nil {
		return "", errMalformed
	}
	// Text after the host usually comes from an unescaped /, ? or # in the password. The beginning of
	// the password has then been parsed as the port.
	hasTextAfterHost := u.Path != "" || u.RawQuery != "" || u.Fragment != ""
	isKnownScheme := slices.Contains([]string{"http", "https", "socks5", "socks5h"}, u.Scheme)
	if u.Hostname() == "" || hasTextAfterHost || !isKnownScheme {
		return "", errMalformed
	}
	return u.String(), nil
}

// ExceptThisHost wraps the Proxy function of an http.Transport. The result uses no proxy for this
// host's own addresses, or for names that /etc/hosts maps to them.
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

// withoutDNS resolves names only through /etc/hosts. A machine behind a proxy may have no working
// DNS, and each query would then wait for its timeout.
var withoutDNS = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
	return nil, errors.ErrUnsupported
}}

// isThisHost reports whether host is one of this machine's addresses, or a name for one in
// /etc/hosts. It returns false if a lookup fails.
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

// checkProxyEnvironment returns an error if https_proxy is malformed and would be used for one of the
// addresses. net/http would ignore such a value, or take a part of its password for the proxy's address.
func checkProxyEnvironment(addresses []string) error {
	config := httpproxy.FromEnvironment()
	_, malformed := ParseProxyURL("https_proxy", config.HTTPSProxy)
	if malformed == nil {
		return nil
	}
	config.HTTPSProxy = "http://proxy" // a valid stand-in, so that ProxyFunc reveals which addresses no_proxy exempts
	for _, address := range addresses {
		u, err := url.Parse(address)
		if err != nil {
			continue // not reached: NewAddresses has validated the addresses
		}
		if proxy, _ := config.ProxyFunc()(u); proxy != nil && !isThisHost(context.Background(), u.Hostname()) {
			return malformed
		}
	}
	return nil
}

// separateProxyTLS makes transport verify an https:// proxy with the CAs in roots, or with the system's
// CAs if roots is nil. By itself, net/http would use the control plane's CA and the node's
// certificate for the proxy too. The transport is therefore told that the proxy speaks plain HTTP,
// and its dialer adds the TLS.
func separateProxyTLS(transport *http.Transport, roots *x509.CertPool) {
	var usesTLS sync.Map // its keys are the HOST:PORT of the https:// proxies
	choose, dial := transport.Proxy, transport.DialContext
	transport.Proxy = func(r *http.Request) (*url.URL, error) {
		proxy, err := choose(r)
		if err != nil {
			return nil, err
		}
		if proxy == nil {
			return nil, nil // the request needs no proxy
		}
		if proxy.Scheme != "https" {
			usesTLS.Delete(proxy.Host) // an earlier setting may have used https:// at this address
			return proxy, nil
		}
		address := net.JoinHostPort(proxy.Hostname(), cmp.Or(proxy.Port(), "443"))
		if strings.ContainsFunc(address, func(r rune) bool { return r > unicode.MaxASCII }) {
			// net/http would dial the name's xn-- form. The dialer would not find that form in
			// usesTLS, and the proxy's password would be sent without TLS.
			return nil, errors.New("the name of an https:// proxy must be in ASCII; use its xn-- form")
		}
		usesTLS.Store(address, true)
		return &url.URL{Scheme: "http", User: proxy.User, Host: address}, nil
	}
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		_, isTLSProxy := usesTLS.Load(address)
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		if !isTLSProxy {
			return conn, nil
		}
		ctx, cancel := context.WithTimeout(ctx, transport.TLSHandshakeTimeout)
		defer cancel()
		host, _, _ := net.SplitHostPort(address) // the address is valid, because dialing it succeeded
		encrypted := tls.Client(conn, &tls.Config{ServerName: host, RootCAs: roots})
		if err := encrypted.HandshakeContext(ctx); err != nil {
			conn.Close()
			// The error is not wrapped, because callers would take a certificate error for one
			// about the control plane's certificate.
			return nil, fmt.Errorf("TLS handshake with the proxy %s, which is verified by the system's CAs: %v", address, err)
		}
		return encrypted, nil
	}
}
