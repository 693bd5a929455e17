package console

import (
	"net/http"
	"net/url"
	"strings"

	"muster.internal/api"
)

// routeOf returns the route and the URL pattern of the page at u. The route is zero if u is not a page.
func (c *Console) routeOf(u *url.URL) (route, string) {
	_, pattern := c.mux.Handler(&http.Request{Method: http.MethodGet, URL: u})
	pattern = strings.TrimPrefix(pattern, "GET ")
	return c.pages[pattern], pattern
}

// canOpen reports whether a caller has the permission that the page at href needs. The console uses this
// only to choose which links to show; it is the API that enforces the permission.
func (c *Console) canOpen(by api.Caller, href string) bool {
	u, err := url.Parse(href)
	if err != nil {
		return false
	}
	p, _ := c.routeOf(u)
	// A link that is not a page, such as a download, has no route and is always shown.
	return p.needs == nil || p.needs.Permits(by)
}

func (r *request) canOpen(href string) bool { return r.console.canOpen(r.operator.Caller(), href) }
