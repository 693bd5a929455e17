package provider

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/egress"
)

// An httpURL is the URL of a provider that is managed over HTTP.
type httpURL struct {
	scheme, host, hostname string
	user, password         string
	path                   string // decoded, without the first slash
	query                  url.Values
}

func (u httpURL) origin() string { return u.scheme + "://" + u.host }

// parseHTTPURL parses a URL with a credential, a path of one segment, and only the given parameters.
func parseHTTPURL(kind api.ProviderKind, text string, parameters ...string) (httpURL, error) {
	u, err := egress.ParseURL(text)
	// With a second @, a part of the password could be taken for the host or path, which are shown.
	if err != nil || strings.Count(text, "@") != 1 || u.Fragment != "" || strings.Count(u.EscapedPath(), "/") != 1 || len(u.Path) < 2 || !api.Printable(u.Path) {
		return httpURL{}, errURLForm(kind)
	}
	password, _ := u.User.Password()
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil || password == "" || u.User.Username() == "" {
		return httpURL{}, errURLForm(kind)
	}
	for name := range query {
		if !slices.Contains(parameters, name) {
			return httpURL{}, fmt.Errorf("has an unknown parameter; only %s may follow the ?", strings.Join(parameters, " and "))
		}
	}
	return httpURL{u.Scheme, u.Host, u.Hostname(), u.User.Username(), password, u.Path[1:], query}, nil
}

// unexpectedStatus describes a response without its body, which could echo the credential.
func unexpectedStatus(host string, status int) error {
	if status/100 == 3 {
		return fmt.Errorf("%s returned %d; redirects are not followed, so use the final URL", host, status)
	}
	return fmt.Errorf("%s returned %d %s", host, status, http.StatusText(status))
}

// probeName returns the name of an account that does not exist.
func probeName() string { return "muster_check_" + strings.ToLower(rand.Text()) }
