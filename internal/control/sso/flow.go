package sso

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"muster.internal/api"
)

// While a device login awaits approval, Finish returns one of these errors.
var (
	ErrPending  = errors.New("the login awaits approval")
	ErrSlowDown = errors.New("the login awaits approval, and is polled too often")
)

// Start starts a login. In the code flow, the provider sends the browser to redirectURL.
func (c *Client) Start(ctx context.Context, flow api.SSOFlow, redirectURL string) (api.SSOLogin, error) {
	if err := api.OneOf("flow", flow, api.SSOFlows); err != nil {
		return api.SSOLogin{}, err
	}
	var login api.SSOLogin
	pending := pendingLogin{Flow: flow, ExpiresAt: c.now().Add(loginTTL).UTC().Truncate(time.Second)}
	err := c.call(ctx, func(ctx context.Context, p *provider) (err error) {
		if flow == api.SSODeviceFlow {
			login, pending.DeviceCode, err = c.authorizeDevice(ctx, p)
			return err
		}
		pending.RedirectURL = redirectURL
		pending.State = rand.Text()
		pending.Nonce = rand.Text()
		pending.Verifier = oauth2.GenerateVerifier()
		login.URL = p.oauth.AuthCodeURL(pending.State, redirectOption(pending), oidc.Nonce(pending.Nonce), oauth2.S256ChallengeOption(pending.Verifier))
		return nil
	})
	if err != nil {
		return api.SSOLogin{}, err
	}
	login.ExpiresAt = pending.ExpiresAt
	login.Handle, err = c.sealHandle(pending)
	return login, err
}

func redirectOption(l pendingLogin) oauth2.AuthCodeOption {
	return oauth2.SetAuthURLParam("redirect_uri", l.RedirectURL)
}

// defaultPollSeconds is the polling interval if the provider names none (RFC 8628,
// section 3.2).
const defaultPollSeconds = 5

// authorizeDevice starts the device flow at the provider. It returns the instructions for the person, and the
// code with which to poll for the result.
func (c *Client) authorizeDevice(ctx context.Context, p *provider) (_ api.SSOLogin, deviceCode string, _ error) {
	if p.oauth.Endpoint.DeviceAuthURL == "" {
		return api.SSOLogin{}, "", api.Problemf(api.CodeNotFound, "cannot start a device login: the identity provider does not offer the device flow; "+
			"enable it there, or log in with a password")
	}
	// RFC 8628, section 3.1 requires the client to authenticate itself, but DeviceAuth sends no
	// client secret. Add the secret here.
	var options []oauth2.AuthCodeOption
	if p.oauth.Endpoint.AuthStyle == oauth2.AuthStyleInHeader {
		ctx = oidc.ClientContext(ctx, c.withBasicAuth())
	} else if c.secret != "" {
		options = append(options, oauth2.SetAuthURLParam("client_secret", c.secret))
	}
	d, err := p.oauth.DeviceAuth(ctx, options...)
	if err != nil {
		return api.SSOLogin{}, "", providerError("device authorization", err)
	}
	login := api.SSOLogin{URL: cmp.Or(d.VerificationURIComplete, d.VerificationURI), UserCode: d.UserCode, Interval: defaultPollSeconds}
	if d.Interval > 0 {
		login.Interval = int(min(d.Interval, 60))
	}
	if !isHTTPS(login.URL) || d.DeviceCode == "" {
		return api.SSOLogin{}, "", providerError("device authorization", errors.New("the response lacks a device code or an https:// verification URL"))
	}
	return login, d.DeviceCode, nil
}

// withBasicAuth returns an HTTP client that sends the client's credentials as RFC 6749,
// section 2.3.1 describes.
func (c *Client) withBasicAuth() *http.Client {
	client := *c.http
	client.Transport = roundTripFunc(func(r *http.Request) (*http.Response, error) {
		r = r.Clone(r.Context())
		r.SetBasicAuth(url.QueryEscape(c.cfg.ClientID), url.QueryEscape(c.secret))
		return c.http.Transport.RoundTrip(r)
	})
	return &client
}

// Finish redeems a login's code at the provider and returns the person who approved it.
func (c *Client) Finish(ctx context.Context, r api.FinishSSORequest) (Identity, error) {
	pending, err := c.openHandle(r.Handle)
	if err != nil {
		return Identity{}, err
	}
	if pending.Flow == api.SSOCodeFlow {
		if err := checkRedirect(pending, r); err != nil {
			return Identity{}, err
		}
	}
	var id Identity
	err = c.call(ctx, func(ctx context.Context, p *provider) error {
		token, err := p.redeem(ctx, pending, r.Code)
		if err != nil {
			return redeemError(err)
		}
		id, err = c.identify(ctx, token, pending.Nonce)
		return err
	})
	return id, err
}

var errDenied = loginFailed("the request was denied at the identity provider")

// checkRedirect checks the parameters of the provider's redirect. It checks the OAuth state first,
// because unless that matches, anyone could have written the other parameters.
func checkRedirect(pending pendingLogin, r api.FinishSSORequest) error {
	switch {
	case subtle.ConstantTimeCompare([]byte(r.State), []byte(pending.State)) != 1:
		return loginFailed("the response belongs to another login")
	case r.Error == "access_denied":
		return errDenied
	case r.Error != "" || r.Code == "":
		return providerError("authorization", fmt.Errorf("redirected without a code, with error %.64q", r.Error))
	}
	return nil
}

// redeem asks the provider's token endpoint, once, to exchange a login's authorization code or device
// code for a token.
func (p *provider) redeem(ctx context.Context, pending pendingLogin, code string) (*oauth2.Token, error) {
	if pending.Flow == api.SSOCodeFlow {
		return p.oauth.Exchange(ctx, code, redirectOption(pending), oauth2.VerifierOption(pending.Verifier))
	}
	// Config.DeviceAccessToken would poll until the login ends, but here the user's client does the
	// polling. A clientcredentials.Config with its grant type overridden sends just one request.
	poll := clientcredentials.Config{
		ClientID: p.oauth.ClientID, ClientSecret: p.oauth.ClientSecret, TokenURL: p.oauth.Endpoint.TokenURL, AuthStyle: p.oauth.Endpoint.AuthStyle,
		EndpointParams: url.Values{"grant_type": {"urn:ietf:params:oauth:grant-type:device_code"}, "device_code": {pending.DeviceCode}},
	}
	return poll.Token(ctx)
}

// redeemError translates an error of the token endpoint (RFC 6749, section 5.2, and RFC
// 8628, section 3.5).
func redeemError(err error) error {
	var response *oauth2.RetrieveError
	if errors.As(err, &response) {
		switch response.ErrorCode {
		case "authorization_pending":
			return ErrPending
		case "slow_down":
			return ErrSlowDown
		case "access_denied":
			return errDenied
		case "expired_token":
			return errExpired
		case "invalid_grant":
			return loginFailed("the identity provider rejected the code, which may have expired or been used already")
		}
	}
	return providerError("token request", err)
}
