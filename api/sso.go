package api

import (
	"context"
	"strings"
	"time"
)

// SSOService logs operators in through the site's OpenID Connect provider (single sign-on). Its
// methods can be called without credentials. A login may start on one replica of musterd and finish
// on another.
type SSOService interface {
	// LoginMethods returns the ways to log in. It does not contact the identity provider.
	LoginMethods(ctx context.Context) (LoginMethods, error)
	// StartSSOLogin starts a login. It fails with CodeNotFound if single sign-on is not
	// configured, and with CodeUnavailable if the identity provider does not respond.
	StartSSOLogin(ctx context.Context, r StartSSORequest) (SSOLogin, error)
	// FinishSSOLogin exchanges a login that the identity provider has approved for a token. It
	// fails with CodeForbidden if the person is in no group that has a role, and with
	// CodeUnauthenticated if the login was denied, has expired or was already finished.
	FinishSSOLogin(ctx context.Context, r FinishSSORequest) (SSOResult, error)
}

// The operations of SSOService.
var (
	OpLoginMethods = &Operation{
		Route: "GET /v1/login/methods", Actions: []Action{ActLogin},
		ID: "get-login-methods", Summary: "List the ways to log in",
		Limits: Limits{Stores: storesNothing},
	}
	OpStartSSOLogin = &Operation{
		Route: "POST /v1/login/sso/start", Actions: []Action{ActLogin},
		ID: "start-sso-login", Summary: "Start a login through the identity provider",
		Limits: Limits{Body: SmallBodyLimit, Stores: storesNothing},
	}
	// The body limit of OpFinishSSOLogin leaves room for authorization and device codes, which some
	// providers make several kilobytes long.
	OpFinishSSOLogin = &Operation{
		Route: "POST /v1/login/sso/finish", Actions: []Action{ActLogin},
		ID: "finish-sso-login", Summary: "Exchange a login that the identity provider approved for a token",
		Limits: Limits{Body: 16 << 10, Stores: storesToken},
	}
)

// SSOCallbackPath is the path of the console page to which the identity provider redirects
// browsers.
const SSOCallbackPath = "/signin/sso/callback"

// SSOOperatorPrefix starts the name of every operator who logs in through the identity provider.
// The name of an operator with a password cannot contain a colon.
const SSOOperatorPrefix = "sso:"

// IsSSOOperator reports whether the named operator logs in through the identity provider.
func IsSSOOperator(name string) bool { return strings.HasPrefix(name, SSOOperatorPrefix) }

// LoginMethods lists the ways to log in besides a password, which always works.
type LoginMethods struct {
	SSO *SSOMethod `json:"sso,omitempty"` // nil unless single sign-on is configured
}

// An SSOMethod describes the single sign-on configuration.
type SSOMethod struct {
	Issuer string `json:"issuer"`
	// ConsoleURL is the scheme, host and port of the web console, to which the identity provider
	// redirects browsers.
	ConsoleURL string `json:"console_url"`
}

// An SSOFlow is an OAuth 2.0 grant type.
type SSOFlow string

const (
	// SSOCodeFlow is the authorization code flow, with PKCE (RFC 7636), for the console.
	SSOCodeFlow SSOFlow = "code"
	// SSODeviceFlow is the device flow (RFC 8628), for programs without a browser.
	SSODeviceFlow SSOFlow = "device"
)

// SSOFlows lists every flow.
var SSOFlows = []SSOFlow{SSOCodeFlow, SSODeviceFlow}

// A StartSSORequest selects the flow of a login.
type StartSSORequest struct {
	Flow SSOFlow `json:"flow"`
}

// An SSOLogin is a login in progress.
type SSOLogin struct {
	// Handle is the encrypted state of the login. Keep it secret, and never put it in a
	// URL: it proves that the caller who finishes the login also started it.
	Handle string `json:"handle"`
	// URL is the identity provider's page that the person must open.
	URL       string    `json:"url"`
	ExpiresAt time.Time `json:"expires_at"`
	// UserCode is the code to enter or confirm on the page at URL. Interval is the number of seconds
	// to wait before each call of FinishSSOLogin. Both fields are set only in the device flow.
	UserCode string `json:"user_code,omitempty"`
	Interval int    `json:"interval_seconds,omitempty"`
}

// A FinishSSORequest finishes a login. In the code flow, State, Code and Error are the
// query parameters of the identity provider's redirect.
type FinishSSORequest struct {
	Handle string `json:"handle"`
	State  string `json:"state,omitempty"`
	Code   string `json:"code,omitempty"`
	Error  string `json:"error,omitempty"`
}

// An SSOResult is the outcome of FinishSSOLogin.
type SSOResult struct {
	// Token is nil while a device login awaits the person's approval.
	Token *Token `json:"token,omitempty"`
	// SlowDown asks the caller to add five seconds to its polling interval.
	SlowDown bool `json:"slow_down,omitempty"`
}
