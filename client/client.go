// Package client is the API seen from afar: one struct that is a api.Fleet,
// a api.ForBooter, a api.ForHost and api.Accounts, over HTTPS.
//
// The root process of every machine carries it, so it must never import the
// server's side, SQL or HTML, and must never write a token into an error.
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

// Limits of a call.
const (
	callTimeout = 30 * time.Second // beyond what a long poll waits by itself
	answerLimit = 64 << 20         // bytes of one JSON answer
	tries       = 3                // of a call that may be repeated
)

// A Client talks to one control plane. Make it with New; copies made by
// WithToken share its connections.
type Client struct {
	url   string
	token string
	pair  bool // it has a certificate of its own
	http  *http.Client
	// Pause waits between tries; tests replace it. It returns early when ctx ends.
	Pause func(ctx context.Context, d time.Duration)
}

// The methods are those of the root package's interfaces and are described there.
var (
	_ api.Fleet           = (*Client)(nil)
	_ api.BooterService   = (*Client)(nil)
	_ api.AgentService    = (*Client)(nil)
	_ api.LinkService     = (*Client)(nil)
	_ api.OperatorService = (*Client)(nil)
)

// New makes a client of the control plane at url (https://host:port) that
// trusts t and presents token. An empty token is for the anonymous calls.
func New(rawURL, token string, t Trust) (*Client, error) {
	u, err := url.Parse(rawURL)
	if err != nil || u.Scheme != "https" || u.Host == "" {
		return nil, fmt.Errorf("the control plane's address must be https://HOST:PORT, not %q", rawURL)
	}
	conf, err := t.config()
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
		// A host asks one thing at a time, and a fleet of them waits: a connection
		// of HTTP/1.1 costs the control plane half the memory.
		ForceAttemptHTTP2: t.Pair == nil,
	}
	return &Client{
		url: strings.TrimSuffix(rawURL, "/"), token: token, pair: t.Pair != nil, Pause: pause,
		http: &http.Client{
			Transport: transport,
			// A token goes nowhere but where it was meant to go.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}, nil
}

// WithToken is the same client speaking for somebody else.
func (c *Client) WithToken(token string) *Client {
	d := *c
	d.token = token
	return &d
}

// Close drops idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

func pause(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
	case <-t.C:
	}
}

// Unreachable is the error of a call that got no answer.
type Unreachable struct {
	URL string // of the control plane
	Err error
}

func (e *Unreachable) Error() string {
	return fmt.Sprintf("cannot reach the control plane at %s: %v", e.URL, e.Err)
}

func (e *Unreachable) Unwrap() error { return e.Err }

// unreachable drops net/http's wrapper, whose text repeats the query.
func (c *Client) unreachable(err error) error {
	var u *url.Error
	if errors.As(err, &u) {
		err = u.Err
	}
	return &Unreachable{c.url, err}
}
