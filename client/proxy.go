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
	"strings"
	"sync"
	"unicode"
)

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
