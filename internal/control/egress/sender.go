// Package egress sends requests to URLs that operators supply: event webhooks, the hooks of
// modules, and providers. It guards against server-side request forgery by refusing loopback,
// link-local and cloud metadata addresses, and by following no redirects.
//
// A URL's user, path and query may be credentials, and a receiver may echo them. Errors
// therefore contain only the host, and nothing that the receiver sent.
package egress

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
)

// Timeout limits one request, including the response.
const Timeout = 15 * time.Second

const (
	lookupTimeout    = 3 * time.Second
	maxResponseBytes = 64 << 10 // limits a response's headers, and how much of its body Post reads so that the connection can be reused
	maxBodyBytes     = 4 << 20  // limits the response body that Do returns
)

// A Sender posts requests. It is safe for concurrent use.
//
// It uses the proxy that HTTPS_PROXY, HTTP_PROXY and NO_PROXY select. A proxy resolves names
// itself, so the Sender can then check only what a name resolves to locally.
type Sender struct {
	allowed         []netip.Prefix
	flag            string
	proxy           func(*http.Request) (*url.URL, error)
	direct, proxied *http.Transport
}

// NewSender returns a Sender that also connects to the allowed networks, which would
// otherwise be refused. The argument flag names the musterd option that allows networks, for use in errors.
func NewSender(allowed []netip.Prefix, flag string) *Sender {
	s := &Sender{allowed: allowed, flag: flag, proxy: http.ProxyFromEnvironment}
	s.direct = newTransport(&net.Dialer{Control: s.checkDial})
	s.proxied = newTransport(&net.Dialer{}) // the proxy itself may be on loopback
	s.proxied.Proxy = func(r *http.Request) (*url.URL, error) { return s.proxy(r) }
	return s
}

func newTransport(d *net.Dialer) *http.Transport {
	d.Timeout = Timeout // a dial can outlive its request
	return &http.Transport{
		DialContext: d.DialContext, TLSHandshakeTimeout: Timeout, IdleConnTimeout: 30 * time.Second,
		MaxResponseHeaderBytes: maxResponseBytes, DisableCompression: true, ForceAttemptHTTP2: true,
	}
}

// Close closes idle connections.
func (s *Sender) Close() {
	s.direct.CloseIdleConnections()
	s.proxied.CloseIdleConnections()
}

var errInvalidURL = errors.New("the URL must have the form http[s]://HOST[:PORT]/PATH")

// ParseURL parses an http or https URL. Its error does not quote the URL.
func ParseURL(rawURL string) (*url.URL, error) {
	u, err := url.Parse(rawURL)
	if err != nil {
		return nil, errInvalidURL
	}
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	if !isHTTP || u.Hostname() == "" {
		return nil, errInvalidURL
	}
	if u.Port() == "" {
		return u, nil
	}
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	if err != nil {
		return nil, errInvalidURL
	}
	if port == 0 {
		return nil, errInvalidURL
	}
	return u, nil
}

// Post sends a JSON body and returns the response status, or 0 if there was no response. Any
// status other than 2xx is also an error.
func (s *Sender) Post(ctx context.Context, rawURL string, header http.Header, body []byte) (int, error) {
	u, err := ParseURL(rawURL)
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, rawURL, bytes.NewReader(body))
	if err != nil {
		return 0, errInvalidURL
	}
	maps.Copy(req.Header, header)
	req.Header.Set("Content-Type", "application/json")
	if u.User != nil {
		password, _ := u.User.Password()
		req.SetBasicAuth(u.User.Username(), password)
	}
	resp, err := s.roundTrip(req)
	if err != nil {
		return 0, requestFailed(u.Host, err)
	}
	defer resp.Body.Close()
	_, _ = io.Copy(io.Discard, io.LimitReader(resp.Body, maxResponseBytes))
	status := strings.TrimSpace(fmt.Sprint(resp.StatusCode, " ", http.StatusText(resp.StatusCode)))
	switch resp.StatusCode / 100 {
	case 2:
		return resp.StatusCode, nil
	case 3:
		return resp.StatusCode, fmt.Errorf("%s returned %s; redirects are not followed, so use the final URL", u.Host, status)
	}
	return resp.StatusCode, fmt.Errorf("%s returned %s", u.Host, status)
}

// Do sends a request and returns the response's status and body. Unlike Post, it does not
// treat any status as an error.
func (s *Sender) Do(req *http.Request) (status int, body []byte, err error) {
	ctx, cancel := context.WithTimeout(req.Context(), Timeout)
	defer cancel()
	resp, err := s.roundTrip(req.WithContext(ctx))
	if err != nil {
		return 0, nil, requestFailed(req.URL.Host, err)
	}
	defer resp.Body.Close()
	if body, err = io.ReadAll(io.LimitReader(resp.Body, maxBodyBytes+1)); err != nil {
		return 0, nil, requestFailed(req.URL.Host, err)
	}
	if len(body) > maxBodyBytes {
		return 0, nil, fmt.Errorf("%s sent a response of more than %d MiB", req.URL.Host, maxBodyBytes>>20)
	}
	return resp.StatusCode, body, nil
}

func requestFailed(host string, err error) error {
	if refusal, ok := errors.AsType[*RefusedError](err); ok {
		return fmt.Errorf("refused to connect to %s: %w", host, refusal)
	}
	return fmt.Errorf("%s did not respond: %s", host, describeFailure(err))
}

// roundTrip sends one request. Unlike http.Client, it never follows a redirect.
func (s *Sender) roundTrip(req *http.Request) (*http.Response, error) {
	req.Header.Set("User-Agent", "muster/"+api.Build)
	proxy, err := s.proxy(req)
	if err != nil {
		return nil, err
	}
	if proxy == nil {
		return s.direct.RoundTrip(req)
	}
	// The dialer sees only the proxy's address, so the destination has to be checked here.
	if err := s.CheckHost(req.Context(), req.URL.Hostname()); err != nil {
		return nil, err
	}
	return s.proxied.RoundTrip(req)
}

// describeFailure returns the cause of a failed request. It does not use the text of
// net/http's errors, which quote what the receiver sent.
func describeFailure(err error) string {
	var (
		op      *net.OpError
		dns     *net.DNSError
		timeout net.Error
		errno   syscall.Errno
	)
	switch {
	case errors.As(err, &op) && op.Op == "proxyconnect":
		return "cannot connect to the proxy: " + describeFailure(op.Err)
	case errors.As(err, &dns):
		return "cannot resolve its name: " + dns.Err
	case errors.As(err, &timeout) && timeout.Timeout():
		return fmt.Sprintf("timed out after %s", Timeout)
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "its TLS certificate is expired, for another name, or from a CA that the host of musterd does not trust"
	case errors.As(err, new(tls.RecordHeaderError)):
		return "it does not speak TLS"
	case errors.As(err, &errno):
		return errno.Error()
	}
	return "the connection ended without a valid HTTP response"
}
