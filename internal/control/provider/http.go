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

// An httpURL is the URL of a credential provider, such as RabbitMQ or S3, in which muster creates
// accounts through an HTTP API.
type httpURL struct {
	scheme, host, hostname string
	user, password         string
	path                   string // decoded, without the first slash
	query                  url.Values
}

func (u httpURL) origin() string { return u.scheme + "://" + u.host }

// parseHTTPURL parses a provider's URL. The URL must have a user, a password and a path of one segment,
// and may have only the given query parameters.
func parseHTTPURL(kind api.ProviderKind, text string, parameters ...string) (httpURL, error) {
	u, err := egress.ParseURL(text)
	if err != nil {
		return httpURL{}, errURLForm(kind)
	}
	hasOneSegment := strings.Count(u.EscapedPath(), "/") == 1 && len(u.Path) > 1 && api.Printable(u.Path)
	if !hasOneSegment || u.Fragment != "" {
		return httpURL{}, errURLForm(kind)
	}
	// With a second @, a part of the password could be taken for the host or path, which operators can see.
	password, _ := u.User.Password()
	if strings.Count(text, "@") != 1 || password == "" || u.User.Username() == "" {
		return httpURL{}, errURLForm(kind)
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return httpURL{}, errURLForm(kind)
	}
	for name := range query {
		if !slices.Contains(parameters, name) {
			return httpURL{}, fmt.Errorf("has an unknown parameter; only %s may follow the ?", strings.Join(parameters, " and "))
		}
	}
	return httpURL{
		scheme:   u.Scheme,
		host:     u.Host,
		hostname: u.Hostname(),
		user:     u.User.Username(),
		password: password,
		path:     u.Path[1:],
		query:    query,
	}, nil
}

// unexpectedStatus returns the error for an unexpected HTTP status. It leaves out the response's body,
// which could echo the provider's password.
func unexpectedStatus(host string, status int) error {
	if status/100 == 3 {
		return fmt.Errorf("%s returned %d; redirects are not followed, so use the final URL", host, status)
	}
	return fmt.Errorf("%s returned %d %s", host, status, http.StatusText(status))
}

// probeName returns a random account name, with which Check can try out operations without affecting an
// existing account.
func probeName() string { return "muster_check_" + strings.ToLower(rand.Text()) }
