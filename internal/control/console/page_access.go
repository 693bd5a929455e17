package console

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// routeOf returns the page at u and its pattern. The route is zero if there is none.
func (c *Console) routeOf(u *url.URL) (route, string) {
	_, pattern := c.mux.Handler(&http.Request{Method: http.MethodGet, URL: u})
	pattern = strings.TrimPrefix(pattern, "GET ")
	return c.pages[pattern], pattern
}

// canOpen reports whether the operator can use the page at a URL. It only selects what to show; the API decides.
func (r *request) canOpen(href string) bool {
	u, err := url.Parse(href)
	if err != nil {
		return false
	}
	p, _ := r.console.routeOf(u)
	return p.needs != nil && p.needs.Permits(r.operator.Caller())
}

// navigation returns the parts of the main navigation that the operator can use.
func (r *request) navigation() (groups []navigationGroup) {
	for _, g := range navigationFor(r.URL.Path) {
		if g.Items = slices.DeleteFunc(g.Items, func(i navigationItem) bool { return !r.canOpen(i.Href) }); len(g.Items) > 0 {
			groups = append(groups, g)
		}
	}
	return groups
}

// pageButton is like linkButton, but hidden if the operator cannot use the page.
func (r *request) pageButton(label, href string) button {
	return linkButton(label, href).hiddenIf(!r.canOpen(href))
}
