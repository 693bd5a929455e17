// Package client is the Go client of muster's HTTPS API. A [Client] implements
// [api.Fleet], [api.OperatorService], [api.SSOService], [api.BooterService],
// [api.AgentService] and [api.LinkService]; its methods are documented on those interfaces.
// Most of the methods are generated from those interfaces; see [api.Operation].
//
// An error response is returned as an [*api.Problem], and a call that got no response as an
// [*Unreachable]. Each attempt times out after 30 seconds or its operation's Timeout, plus any
// long-poll wait. A call makes up to three attempts when retrying is safe. Calls that create
// something or start an action carry an idempotency key, so that they are safe to retry too; see
// [api.WithIdempotencyKey].
//
// A client may know several addresses of a control plane, and learns more from its responses.
// It switches to the next address when one is unreachable, frozen or unavailable; see [Addresses].
//
// The agent links this package and runs as root on every machine, so the package must
// not import server code, SQL or HTML. Errors must never contain a token.
package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"muster.internal/api"
)

// Per-call limits.
const (
	callTimeout      = 30 * time.Second // added to the wait of a long poll
	maxResponseBytes = 64 << 20         // bytes per JSON response
	maxAttempts      = 3                // for calls that can be retried
)

// A Client calls one control plane. Create it with New. It is safe for concurrent use,
// and copies made by WithToken share its connections.
type Client struct {
	addresses      *Addresses
	timeouts       failoverTimeouts
	token          string
	hasCertificate bool // the client presents a node's certificate
	// learnsAddresses means that the client also uses the addresses that the control plane advertises.
	// It is set only if servers are verified by the control plane's own CA. A client that trusts the
	// system's root CAs could be made to send its token to any public server.
	learnsAddresses   bool
	tracesConnections bool // the transport calls httptrace's GotConn hook; a custom transport might not
	http              *http.Client
	keys              *keySupport
	// Pause waits between attempts and returns early when ctx ends. Tests replace it.
	Pause func(ctx context.Context, d time.Duration)
}

var (
	_ api.Fleet              = (*Client)(nil)
	_ api.BooterService      = (*Client)(nil)
	_ api.AgentService       = (*Client)(nil)
	_ api.LinkService        = (*Client)(nil)
	_ api.ReplicaLinkService = (*Client)(nil)
	_ api.OperatorService    = (*Client)(nil)
	_ api.SSOService         = (*Client)(nil)
)

// New returns a client for the control plane at rawURL (https://host:port, or several separated
// by commas). It verifies the server according to t and authenticates with token, which may be
// empty for anonymous calls. New does not connect; it fails only if rawURL, t or
// the variable https_proxy is malformed.
func New(rawURL, token string, t Trust) (*Client, error) {
	addresses, err := NewAddresses(rawURL, nil, nil)
	if err != nil {
		return nil, err
	}
	return NewWithAddresses(addresses, token, t)
}

// NewWithAddresses is like New, for addresses that are saved or shared with other clients.
func NewWithAddresses(addresses *Addresses, token string, t Trust) (*Client, error) {
	transport, err := addresses.newFollowingTransport(t)
	if err != nil {
		return nil, err
	}
	c := NewWithTransport("", token, transport)
	c.addresses = addresses
	c.hasCertificate = t.Pair != nil
	c.tracesConnections = addresses.Transport == nil
	c.learnsAddresses = len(t.CA) > 0 || t.Fingerprint != ""
	return c, nil
}

// newTransport returns the transport of a client that verifies these addresses according to t.
func (a *Addresses) newTransport(t Trust) (http.RoundTripper, error) {
	if a.Transport != nil {
		return a.Transport(t), nil
	}
	conf, err := t.TLSConfig()
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{
		Proxy:                 ExceptThisHost(http.ProxyFromEnvironment),
		DialContext:           (&net.Dialer{Timeout: 10 * time.Second, KeepAlive: 30 * time.Second}).DialContext,
		TLSClientConfig:       conf,
		TLSHandshakeTimeout:   10 * time.Second,
		IdleConnTimeout:       90 * time.Second,
		ExpectContinueTimeout: 5 * time.Second,
		MaxIdleConnsPerHost:   4,
		// Agents make one request at a time and mostly wait. For them, an HTTP/1.1
		// connection costs the control plane half the memory of HTTP/2.
		ForceAttemptHTTP2: t.Pair == nil,
		// Canceling a request does not close its HTTP/2 connection. Pings detect a dead connection,
		// which later requests would otherwise keep using.
		HTTP2: &http.HTTP2Config{SendPingTimeout: 20 * time.Second, PingTimeout: 15 * time.Second},
	}
	if a.Proxy != nil {
		transport.Proxy = a.Proxy
	} else if err := checkProxyEnvironment(a.configured); err != nil {
		return nil, err
	}
	separateProxyTLS(transport, a.proxyRoots)
	return transport, nil
}

// NewWithTransport is like New, but sends requests through transport, which is responsible
// for verifying the server. It uses only the one address rawURL.
func NewWithTransport(rawURL, token string, transport http.RoundTripper) *Client {
	return &Client{
		addresses: &Addresses{list: []string{strings.TrimSuffix(rawURL, "/")}},
		timeouts:  defaultFailoverTimeouts,
		token:     token,
		Pause:     sleepContext,
		keys:      new(keySupport),
		http: &http.Client{
			Transport: transport,
			// Never follow redirects, which could leak the token.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}
}

// WithToken returns a copy of c that authenticates with token.
func (c *Client) WithToken(token string) *Client {
	d := *c
	d.token = token
	return &d
}

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

func sleepContext(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
	case <-t.C:
	}
}

// Unreachable is the error of a call that got no response. The server may still have
// performed the operation.
type Unreachable struct {
	URL string // the control plane's URL
	Err error
	// OtherAddresses is the number of further addresses that could not be reached either.
	OtherAddresses int

	unsent bool // no part of the request was sent
}

func (e *Unreachable) Error() string {
	if e.OtherAddresses > 0 {
		return fmt.Sprintf("cannot reach the control plane at any of its %d addresses; at %s: %v", e.OtherAddresses+1, e.URL, e.Err)
	}
	return fmt.Sprintf("cannot reach the control plane at %s: %v", e.URL, e.Err)
}

func (e *Unreachable) Unwrap() error { return e.Err }

// unreachable wraps err in an *Unreachable. It strips net/http's wrapper, whose text
// includes the URL's query string, which may contain a secret token.
func unreachable(address string, err error) *Unreachable {
	if u, ok := errors.AsType[*url.Error](err); ok {
		err = u.Err
	}
	return &Unreachable{URL: address, Err: err}
}

// interrupted returns the error for a response whose body could not be read. Unless the caller
// canceled the request, it also switches to the next address and closes the idle connections.
func (c *Client) interrupted(resp *http.Response, err error) error {
	if !errors.Is(err, context.Canceled) {
		c.addresses.markFailed(addressOf(resp), err)
		c.http.CloseIdleConnections()
	}
	return unreachable(addressOf(resp), err)
}

// addressOf returns the address that a response came from, as https://HOST:PORT, or "".
func addressOf(resp *http.Response) string {
	if resp.Request == nil { // a custom transport need not set it
		return ""
	}
	return "https://" + resp.Request.URL.Host
}
