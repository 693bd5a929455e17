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
	// An element is the name of a group. Except for admins, " where " and an api.NodeLimit may follow.
	AdminGroups, MaintainerGroups, ViewerGroups []string
}

// IsZero reports whether nothing is configured.
func (c Config) IsZero() bool {
	return c.Issuer+c.ClientID+c.ClientSecretFile+c.CAFile == "" && len(c.mappings()) == 0 &&
		(c.GroupsClaim == "" || c.GroupsClaim == DefaultGroupsClaim)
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
		switch _, err := api.ParseNodeLimit(m.selector); {
		case m.group == "":
			return fmt.Errorf("--oidc-%s-group must not be empty", m.role)
		case m.limited && m.role == api.Admin:
			return fmt.Errorf("--oidc-admin-group %s: an admin cannot have a selector; use --oidc-maintainer-group", m.group)
		case m.limited && err != nil:
			return fmt.Errorf("--oidc-%s-group %s: %w", m.role, m.group, err)
		}
	}
	return nil
}

func isHTTPS(rawURL string) bool {
	u, err := url.Parse(rawURL)
	return err == nil && u.Scheme == "https" && u.Host != "" && u.User == nil
}

// A mapping gives the members of a group a role.
type mapping struct {
	group, selector string
	role            api.Role
	limited         bool
}

// mappings returns the mappings of all groups, highest role first.
func (c Config) mappings() (all []mapping) {
	groups := map[api.Role][]string{api.Admin: c.AdminGroups, api.Maintainer: c.MaintainerGroups, api.Viewer: c.ViewerGroups}
	for _, role := range api.Roles {
		for _, text := range groups[role] {
			m := mapping{role: role}
			m.group, m.selector, m.limited = strings.Cut(text, " where ") // names can have colons and equals signs
			all = append(all, m)
		}
	}
	return all
}

// accessOf returns the highest role that any of the groups has, or "", and the nodes of the groups that have
// this role. Groups with a lower role add no nodes, because the higher role would apply to those too.
func (c Config) accessOf(groups []string) (role api.Role, selector string) {
	var selectors []string
	for _, m := range c.mappings() {
		if !slices.Contains(groups, m.group) || role != "" && m.role != role {
			continue
		}
		if role = m.role; !m.limited {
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
			if err == nil {
				resp.Body = http.MaxBytesReader(nil, resp.Body, maxResponseBytes)
			}
			return resp, err
		}),
	}, nil
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
