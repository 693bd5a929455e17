// Package sso authenticates people with an OpenID Connect provider, using the
// authorization code flow or the device flow, and maps their groups to a role.
//
// It stores nothing about a login in progress. That state is encrypted into a handle
// that the caller keeps, so any replica can finish the login and anonymous callers cannot
// fill memory or the database. The provider ensures that a code works only once.
//
// Errors wrap an *api.Problem, which is all that the anonymous caller is shown. The provider's
// response appears only in the text of the wrapping error, so it reaches only the log.
package sso

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"muster.internal/api"
)

const (
	loginTTL           = 10 * time.Minute // time for a person to authenticate
	providerTimeout    = 15 * time.Second // for all requests of one call; below the timeout of clients
	discoveryTTL       = time.Hour        // lifetime of the cached discovery document
	maxConcurrentCalls = 16
)

// A Client is muster's side of the protocol (the relying party). It is safe for
// concurrent use.
type Client struct {
	cfg      Config
	secret   string
	http     *http.Client
	keys     func() [][]byte
	now      func() time.Time
	calls    chan struct{} // semaphore
	provider atomic.Pointer[provider]
}

// New validates cfg and reads its files. It does not contact the provider, so that
// musterd starts while the provider is down. The function keys returns the 32-byte keys that encrypt
// the state of logins in progress. All replicas must have the same keys; new logins use the first key.
func New(cfg Config, keys func() [][]byte, now func() time.Time) (c *Client, err error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	cfg.GroupsClaim = cmp.Or(cfg.GroupsClaim, DefaultGroupsClaim)
	c = &Client{cfg: cfg, keys: keys, now: now, calls: make(chan struct{}, maxConcurrentCalls)}
	if c.secret, err = cfg.readSecret(); err != nil {
		return nil, err
	}
	if c.http, err = cfg.newHTTPClient(); err != nil {
		return nil, err
	}
	return c, nil
}

// A provider is an OpenID Connect provider, as its discovery document describes it.
type provider struct {
	*oidc.Provider
	oauth   oauth2.Config // without a redirect URL
	expires time.Time
}

// Check returns an error if the provider's discovery document cannot be loaded.
func (c *Client) Check(ctx context.Context) error {
	return c.call(ctx, func(context.Context, *provider) error { return nil })
}

// call runs f with the discovered provider, within the limits on time and concurrency.
func (c *Client) call(ctx context.Context, f func(context.Context, *provider) error) error {
	ctx, cancel := context.WithTimeout(oidc.ClientContext(ctx, c.http), providerTimeout)
	defer cancel()
	select {
	case c.calls <- struct{}{}:
		defer func() { <-c.calls }()
	case <-ctx.Done():
		return providerError("waiting for other logins", ctx.Err())
	}
	p := c.provider.Load()
	if p == nil || c.now().After(p.expires) {
		var err error
		if p, err = c.discover(ctx); err != nil {
			return providerError("discovery", err)
		}
		c.provider.Store(p)
	}
	return f(ctx, p)
}

// discover loads the provider's discovery document, and derives the OAuth 2.0 configuration from it.
func (c *Client) discover(ctx context.Context) (*provider, error) {
	p, err := oidc.NewProvider(ctx, c.cfg.Issuer)
	if err != nil {
		return nil, err
	}
	var supported struct {
		Scopes      []string `json:"scopes_supported"`
		AuthMethods []string `json:"token_endpoint_auth_methods_supported"`
	}
	if err := p.Claims(&supported); err != nil {
		return nil, err
	}
	conf := oauth2.Config{ClientID: c.cfg.ClientID, ClientSecret: c.secret, Endpoint: p.Endpoint(),
		Scopes: []string{oidc.ScopeOpenID, oidc.ScopeProfile, oidc.ScopeEmail}}
	if !isHTTPS(conf.Endpoint.AuthURL) {
		return nil, errors.New("the authorization endpoint is not an https:// URL")
	}
	// Some providers release groups only for a scope, and others reject unknown scopes.
	for _, scope := range []string{DefaultGroupsClaim, c.cfg.GroupsClaim} {
		if slices.Contains(supported.Scopes, scope) && !slices.Contains(conf.Scopes, scope) {
			conf.Scopes = append(conf.Scopes, scope)
		}
	}
	// Say how to send the client's credentials. Package oauth2 would otherwise try both ways, and so
	// send an authorization code twice.
	conf.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	if c.secret != "" && (len(supported.AuthMethods) == 0 || slices.Contains(supported.AuthMethods, "client_secret_basic")) {
		conf.Endpoint.AuthStyle = oauth2.AuthStyleInHeader
	}
	return &provider{Provider: p, oauth: conf, expires: c.now().Add(discoveryTTL)}, nil
}

// providerError returns the error for a failure of the identity provider, which the person who is
// logging in cannot correct. That person sees a fixed message; the step and the cause are for the log.
func providerError(step string, cause error) error {
	p := api.Problemf(api.CodeUnavailable, "single sign-on failed: the identity provider is unavailable or misconfigured; "+
		"try again later or log in with a password (the musterd log has the cause)")
	return fmt.Errorf("%w: %s: %.500s", p, step, cause.Error())
}

// loginFailed reports a failure after which the person can start over.
func loginFailed(reason string) error {
	return api.Problemf(api.CodeUnauthenticated, "single sign-on failed: %s; log in again", reason)
}
