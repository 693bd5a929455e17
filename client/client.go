// Package client is the Go client of muster's HTTPS API. A [Client] implements
// [api.Fleet], [api.OperatorService], [api.SSOService], [api.BooterService],
// [api.AgentService] and [api.LinkService]; its methods are documented on those interfaces.
//
// An error response is returned as an [*api.Problem], and a call that got no response
// as an [*Unreachable]. Calls time out after 30 seconds plus any long-poll wait, and
// make up to three attempts when retrying is safe. Calls that create something or start an
// action carry an idempotency key, which makes it safe; see [api.WithIdempotencyKey].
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
	url            string
	token          string
	hasCertificate bool // the client has a certificate
	http           *http.Client
	keys           *keySupport
	// Pause waits between attempts and returns early when ctx ends. Tests replace it.
	Pause func(ctx context.Context, d time.Duration)
}

var (
	_ api.Fleet           = (*Client)(nil)
	_ api.BooterService   = (*Client)(nil)
	_ api.AgentService    = (*Client)(nil)
	_ api.LinkService     = (*Client)(nil)
	_ api.OperatorService = (*Client)(nil)
)

// New returns a client for the control plane at rawURL (https://host:port). It verifies
// the server according to t and authenticates with token, which may be empty for
// anonymous calls. New does not connect; it fails only if rawURL or t is malformed.
func New(rawURL, token string, t Trust) (*Client, error) {
	u, err := url.Parse(rawURL)
	if err != nil || u.Scheme != "https" || u.Host == "" {
		return nil, fmt.Errorf("the control plane's address must be https://HOST:PORT, not %q", rawURL)
	}
	conf, err := t.tlsConfig()
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{
		Proxy:                 http.ProxyFromEnvironment,
		DialContext:           (&net.Dialer{Timeout: 10 * time.Second, KeepAlive: 30 * time.Second}).DialContext,
		TLSClientConfig:       conf,
		TLSHandshakeTimeout:   10 * time.Second,
		IdleConnTimeout:       90 * time.Second,
		ExpectContinueTimeout: 5 * time.Second,
		MaxIdleConnsPerHost:   4,
		// Agents make one request at a time and mostly wait. For them, an HTTP/1.1
		// connection costs the control plane half the memory of HTTP/2.
		ForceAttemptHTTP2: t.Pair == nil,
	}
	c := NewWithTransport(rawURL, token, transport)
	c.hasCertificate = t.Pair != nil
	return c, nil
}

// NewWithTransport is like New, but sends requests through transport, which is responsible
// for verifying the server.
func NewWithTransport(rawURL, token string, transport http.RoundTripper) *Client {
	return &Client{
		url: strings.TrimSuffix(rawURL, "/"), token: token, Pause: sleepContext, keys: new(keySupport),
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
}

func (e *Unreachable) Error() string {
	return fmt.Sprintf("cannot reach the control plane at %s: %v", e.URL, e.Err)
}

func (e *Unreachable) Unwrap() error { return e.Err }

// unreachable wraps err in an *Unreachable. It strips net/http's wrapper, whose text
// includes the query and so may include a poll token.
func (c *Client) unreachable(err error) error {
	var u *url.Error
	if errors.As(err, &u) {
		err = u.Err
	}
	return &Unreachable{c.url, err}
}
