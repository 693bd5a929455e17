package console

import (
	"net/http"
	"net/url"
	"strings"

	"muster.internal/api"
)

// routeOf returns the page at u and its pattern. The route is zero if there is none.
func (c *Console) routeOf(u *url.URL) (route, string) {
	_, pattern := c.mux.Handler(&http.Request{Method: http.MethodGet, URL: u})
	pattern = strings.TrimPrefix(pattern, "GET ")
	return c.pages[pattern], pattern
}

// canOpen reports whether a link is of use to the caller. It only selects what to show; the API decides.
func (c *Console) canOpen(by api.Caller, href string) bool {
	u, err := url.Parse(href)
	if err != nil {
		return false
	}
	p, _ := c.routeOf(u)
	return p.needs == nil || p.needs.Permits(by) // a download is not a page
}

func (r *request) canOpen(href string) bool { return r.console.canOpen(r.operator.Caller(), href) }
