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
	CAFile           string // CA certificates that verify the provider's TLS certificate; empty to use the system's
	GroupsClaim      string // default DefaultGroupsClaim
	// The groups whose members get each role. A maintainer or viewer group may be written as
	// "GROUP where SELECTOR", which limits its members to the nodes that match; see api.NodeLimit.
	AdminGroups, MaintainerGroups, ViewerGroups []string
}

// IsZero reports whether nothing is configured.
func (c Config) IsZero() bool {
	hasProvider := c.Issuer+c.ClientID+c.ClientSecretFile+c.CAFile != ""
	hasCustomClaim := c.GroupsClaim != "" && c.GroupsClaim != DefaultGroupsClaim
	return !hasProvider && !hasCustomClaim && len(c.mappings()) == 0
}

func (c Config) validate() error {
	switch {
	case c.Issuer == "":
		return errors.New("--oidc-issuer is required")
	case !isHTTPS(c.Issuer) || strings.ContainsAny(c.Issuer, "?#"):
		return errors.New("--oidc-issuer must be an https:// URL without credentials, query or fragment")
	case c.ClientID == "":
		return errors.New("--oidc-client-id is required")
	case len(c.mappings()) == 0:
		return errors.New("nobody could log in; set --oidc-admin-group, --oidc-maintainer-group or --oidc-viewer-group")
	}
	for _, m := range c.mappings() {
		if m.group == "" {
			return fmt.Errorf("--oidc-%s-group must not be empty", m.role)
		}
		if !m.limited {
			continue
		}
		if m.role == api.Admin {
			return fmt.Errorf("--oidc-admin-group %s: an admin cannot have a selector; use --oidc-maintainer-group", m.group)
		}
		if _, err := api.ParseNodeLimit(m.selector); err != nil {
			return fmt.Errorf("--oidc-%s-group %s: %w", m.role, m.group, err)
		}
	}
	return nil
}

func isHTTPS(rawURL string) bool {
	u, err := url.Parse(rawURL)
	if err != nil {
		return false
	}
	return u.Scheme == "https" && u.Host != "" && u.User == nil
}

// A mapping gives the members of a group a role.
type mapping struct {
	group, selector string
	role            api.Role
	limited         bool // a selector was given, even if it is empty
}

// mappings returns the mappings of all groups, highest role first.
func (c Config) mappings() (all []mapping) {
	groups := map[api.Role][]string{api.Admin: c.AdminGroups, api.Maintainer: c.MaintainerGroups, api.Viewer: c.ViewerGroups}
	for _, role := range api.Roles {
		for _, text := range groups[role] {
			m := mapping{role: role}
			// The separator is a word, because group names can contain colons and equals signs.
			m.group, m.selector, m.limited = strings.Cut(text, " where ")
			all = append(all, m)
		}
	}
	return all
}

// accessOf returns the highest role that any of a person's groups has, or "" if none has a role. The
// returned selector combines the selectors of the person's groups with that role, and is "" if one of them
// is not limited to certain nodes. Groups with a lower role add no nodes, because the person would
// otherwise have the higher role on those nodes too.
func (c Config) accessOf(groups []string) (role api.Role, selector string) {
	var selectors []string
	for _, m := range c.mappings() {
		isLowerRole := role != "" && m.role != role // the mappings are sorted, highest role first
		if isLowerRole || !slices.Contains(groups, m.group) {
			continue
		}
		role = m.role
		if !m.limited {
			return role, ""
		}
		selectors = append(selectors, m.selector)
	}
	return role, strings.Join(selectors, api.NodeLimitSeparator+" ")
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
				return nil, errors.New("the identity provider's endpoints must use HTTPS")
			}
			resp, err := transport.RoundTrip(r)
			if err != nil {
				return nil, err
			}
			resp.Body = http.MaxBytesReader(nil, resp.Body, maxResponseBytes)
			return resp, nil
		}),
	}, nil
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
