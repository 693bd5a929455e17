package sso

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/proto/textfile"
)

// DefaultGroupsClaim is the claim in which most providers list a person's groups.
const DefaultGroupsClaim = "groups"

// Config describes an identity provider and muster's registration with it. Errors name
// the fields by their musterd flags.
type Config struct {
	Issuer           string
	ClientID         string
	ClientSecretFile string // empty for a public client
	CAFile           string // verifies the provider instead of the system roots
	GroupsClaim      string // default DefaultGroupsClaim
	AdminGroups      []string
	ViewerGroups     []string
}

// IsZero reports whether nothing is configured.
func (c Config) IsZero() bool {
	return c.Issuer+c.ClientID+c.ClientSecretFile+c.CAFile == "" && len(c.AdminGroups)+len(c.ViewerGroups) == 0 &&
		(c.GroupsClaim == "" || c.GroupsClaim == DefaultGroupsClaim)
}

func (c Config) validate() error {
	groups := slices.Concat(c.AdminGroups, c.ViewerGroups)
	switch {
	case c.Issuer == "":
		return errors.New("--oidc-issuer is required")
	case !isHTTPS(c.Issuer) || strings.ContainsAny(c.Issuer, "?#"):
		return errors.New("--oidc-issuer must be an https:// URL without credentials, query or fragment")
	case c.ClientID == "":
		return errors.New("--oidc-client-id is required")
	case len(groups) == 0:
		return errors.New("nobody could log in; set --oidc-admin-group or --oidc-viewer-group")
	case slices.Contains(groups, ""):
		return errors.New("--oidc-admin-group and --oidc-viewer-group must not be empty")
	}
	return nil
}

func isHTTPS(rawURL string) bool {
	u, err := url.Parse(rawURL)
	return err == nil && u.Scheme == "https" && u.Host != "" && u.User == nil
}

// roleOf returns the highest role that any of the groups has, or "".
func (c Config) roleOf(groups []string) api.Role {
	isMember := func(group string) bool { return slices.Contains(groups, group) }
	switch {
	case slices.ContainsFunc(c.AdminGroups, isMember):
		return api.Admin
	case slices.ContainsFunc(c.ViewerGroups, isMember):
		return api.Viewer
	}
	return ""
}

func (c Config) readSecret() (string, error) {
	if c.ClientSecretFile == "" {
		return "", nil
	}
	b, err := textfile.From(os.ReadFile(c.ClientSecretFile))
	if err != nil {
		return "", fmt.Errorf("--oidc-client-secret-file: %w", err)
	}
	secret := strings.TrimSpace(string(b))
	if secret == "" || !api.Printable(secret) {
		return "", fmt.Errorf("--oidc-client-secret-file: %s must contain only the secret, on one line", c.ClientSecretFile)
	}
	return secret, nil
}

// maxResponseBytes limits each response of the provider.
const maxResponseBytes = 1 << 20

// newHTTPClient returns the client for requests to the provider.
func (c Config) newHTTPClient() (*http.Client, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	if c.CAFile != "" {
		pem, err := textfile.From(os.ReadFile(c.CAFile))
		if err != nil {
			return nil, fmt.Errorf("--oidc-ca: %w", err)
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if !transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("--oidc-ca: %s contains no PEM certificate", c.CAFile)
		}
	}
	return &http.Client{
		Timeout: providerTimeout, // go-oidc fetches keys without the caller's context
		// A redirect could send the client secret to another server.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport: roundTripFunc(func(r *http.Request) (*http.Response, error) {
			if r.URL.Scheme != "https" {
				return nil, errors.New("the provider's endpoints must use HTTPS")
			}
			resp, err := transport.RoundTrip(r)
			if err == nil {
				resp.Body = http.MaxBytesReader(nil, resp.Body, maxResponseBytes)
			}
			return resp, err
		}),
	}, nil
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
