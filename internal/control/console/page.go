package console

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/domain/display"
)

// A request is a browser's request on behalf of a signed-in operator.
type request struct {
	*http.Request
	ctx      context.Context
	api      *client.Client
	operator api.Operator
	now      time.Time

	w       http.ResponseWriter
	console *Console
	csrf    string
	// selecting is set while a list page is built not to be shown, but only to collect the IDs of its rows.
	selecting bool
}

// query returns a parameter of the page's URL.
func (r *request) query(name string) string { return strings.TrimSpace(r.URL.Query().Get(name)) }

// may reports whether the operator has a permission. The console uses this only to choose what to
// show. The API enforces the permission.
func (r *request) may(a api.Action) bool {
	return r.operator.Caller().May(a)
}

// changeQuery returns the page's URL with a changed query. The arguments alternate between a parameter's
// name and its value; an empty value removes the parameter. The new URL leads to the first page of a
// list, unless the arguments set the paging cursor.
func (r *request) changeQuery(pairs ...string) string {
	q := r.URL.Query()
	q.Del(cursorParam)
	for i := 0; i < len(pairs); i += 2 {
		q.Del(pairs[i])
		if pairs[i+1] != "" {
			q.Set(pairs[i], pairs[i+1])
		}
	}
	return (&url.URL{Path: r.URL.Path, RawPath: r.URL.RawPath, RawQuery: q.Encode()}).String()
}

// isPartial reports whether htmx in the browser sent r, to update a part of the page.
func isPartial(r *http.Request) bool { return r.Header.Get("HX-Request") == "true" }

// A page is the content of one URL.
type page struct {
	Parent   value // link to the list that the page's object belongs to
	Title    string
	Status   []value // badges next to the title
	Subtitle string
	Buttons  []button // the most common actions
	Menu     []button // the other actions
	Tabs     []tab
	Body     []component
	// Static pages are too expensive to reload every few seconds. They have a Refresh button.
	Static bool
	// Stale pages are about a disconnected node. Their data may be out of date, so nothing below
	// their heading is shown in green.
	Stale bool
	// InlineStyles relaxes the content security policy for xterm.js, which writes style elements.
	InlineStyles bool
}

// add appends components to the page's body.
func (p *page) add(cs ...component) *page {
	p.Body = append(p.Body, cs...)
	return p
}

// A tab links to a sibling page.
type tab struct {
	Label, Href string
	Current     bool
}

// tabsOf returns a tab for every two arguments, which are the tab's label and its path.
func tabsOf(pairs ...string) (tabs []tab) {
	for i := 0; i < len(pairs); i += 2 {
		tabs = append(tabs, tab{Label: pairs[i], Href: pairs[i+1]})
	}
	return tabs
}

// tabs returns a tab for every two arguments, which are the tab's label and its path. It omits the tabs
// whose pages the operator cannot open.
func (r *request) tabs(pairs ...string) []tab { return r.offeredTabs(tabsOf(pairs...)) }

// offeredTabs returns the tabs whose pages the operator can open, and marks the tab of the current page.
func (r *request) offeredTabs(all []tab) (offered []tab) {
	for _, t := range all {
		if r.canOpen(t.Href) {
			t.Current = t.Current || t.Href == r.URL.EscapedPath()
			offered = append(offered, t)
		}
	}
	return offered
}

// A pageFunc builds a page. If it returns both a page and an error, the page is shown with
// the error, so that a mistyped filter can be corrected.
type pageFunc func(r *request) (*page, error)

func servePage(build pageFunc) func(*request) {
	return func(r *request) {
		p, err := build(r)
		switch {
		case err == nil:
			r.writePage(http.StatusOK, p)
		case p == nil:
			r.writeError(err)
		default:
			problem := r.console.toProblem(err)
			r.writePage(problem.Status, p.add(errorState(problem)))
		}
	}
}

func (r *request) writeError(err error) {
	p := r.console.toProblem(err)
	r.writePage(p.Status, &page{Title: sentenceCase(p.Title), Body: []component{errorState(p)}})
}

// errorState returns a card that shows a problem in place of a page's content.
func errorState(p *api.Problem) component {
	hint := map[api.Code]string{
		api.CodeNotFound:  "Nothing is here",
		api.CodeForbidden: "Your role cannot see this",
		api.CodeInvalid:   "Check your input",
	}[p.Code]
	if hint == "" {
		hint = "This page could not be loaded"
	}
	return card{Body: []component{empty{Title: hint, Text: sentence(p.Error())}}}
}

// toProblem returns the API problem in err. Any other error is logged and replaced with a generic
// problem, so that its text does not reach the browser.
func (c *Console) toProblem(err error) *api.Problem {
	if p, ok := errors.AsType[*api.Problem](err); ok {
		return p
	}
	if !errors.Is(err, context.Canceled) {
		c.log.Error("console request failed", "error", err)
	}
	if errors.As(err, new(*client.Unreachable)) {
		// The console calls the API within the same process, so the cause can only be a timeout.
		return api.Problemf(api.CodeUnavailable, "musterd did not answer in time and may be overloaded; "+
			"check the current state, then try again")
	}
	return api.Problemf(api.CodeInternal, "internal error; see the musterd log")
}

// layout is the data of the page template.
type layout struct {
	*page
	Operator   api.Operator
	CSRF       string
	Navigation []navigationGroup
}

// HasPassword reports whether the signed-in operator has a password to change.
func (l layout) HasPassword() bool { return !api.IsSSOOperator(l.Operator.Name) }

func (r *request) writePage(status int, p *page) {
	if p.InlineStyles {
		policy := strings.Replace(contentSecurityPolicy, "style-src 'self'", "style-src 'self' 'unsafe-inline'", 1)
		r.w.Header().Set("Content-Security-Policy", policy)
	}
	template := "layout"
	if isPartial(r.Request) {
		template = "content"
	}
	r.writeHTML(status, template, layout{p, r.operator, r.csrf, r.navigation()})
}

// href returns base followed by escaped path segments.
func href(base string, segments ...string) string {
	for _, s := range segments {
		base += "/" + url.PathEscape(s)
	}
	return base
}

// withQuery returns path with a query made of name and value pairs. It omits empty values.
func withQuery(path string, pairs ...string) string {
	q := url.Values{}
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			q.Add(pairs[i], pairs[i+1])
		}
	}
	if len(q) == 0 {
		return path
	}
	return path + "?" + q.Encode()
}

// stalenessNote says how old cached data is. It returns "" for data that is at most ten seconds old.
func (r *request) stalenessNote(asOf time.Time) string {
	if age := r.now.Sub(asOf); age > 10*time.Second {
		return "As of " + display.Duration(age) + " ago"
	}
	return ""
}

func isNotFound(err error) bool { return api.IsCode(err, api.CodeNotFound) }
