package console_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control/console"
	"muster.internal/internal/sim/dev"
)

func TestSessions(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 160, dev.Config{})
	const createOperator = "/actions/operator-create"
	newOperator := []string{"name", "mallory", "role", "admin", "password", testPassword}

	t.Run("anonymous visitors see nothing", func(t *testing.T) {
		v := f.newVisitor(f.URL())
		paths := append(console.PagePatternsForTest(), "/logs/stream")
		for _, id := range console.ActionIDsForTest() {
			paths = append(paths, "/actions/"+id)
			if r := v.post("/actions/"+id, nil); r.StatusCode != http.StatusUnauthorized {
				t.Errorf("POST %s: %s", id, r.Status)
			}
		}
		for _, path := range paths {
			path = strings.NewReplacer("{$}", "", "{", "", "}", "").Replace(path)
			if r := v.get(path); r.Header.Get("Location") != "/signin?next="+url.QueryEscape(path) {
				t.Errorf("GET %s: %s to %q", path, r.Status, r.Header.Get("Location"))
			}
		}
	})

	t.Run("sign-in", func(t *testing.T) {
		v := f.newVisitor(f.URL())
		r := v.post("/signin", url.Values{"name": {"admin"}, "password": {"not the password"}})
		if r.StatusCode != http.StatusUnauthorized || len(r.Cookies()) > 0 || r.form().Get("name") != "admin" || strings.Contains(r.body, "not the password") {
			t.Errorf("wrong password: %s, cookies %v\n%s", r.Status, r.Cookies(), r.body)
		}
		for next, want := range map[string]string{"/machines?status=pending": "/machines?status=pending", "//evil.test": "/", `/\evil.test`: "/", "/\t/evil.test": "/", "https://evil.test": "/"} {
			r = v.post("/signin", url.Values{"name": {"admin"}, "password": {f.password}, "next": {next}})
			if got := r.Header.Get("Location"); got != want {
				t.Errorf("next=%q redirects to %q, want %q", next, got, want)
			}
		}
		if c := r.Cookies()[0]; !c.HttpOnly || !c.Secure || c.SameSite != http.SameSiteLaxMode || !strings.HasPrefix(c.Name, "__Host-") {
			t.Errorf("session cookie: %+v", c)
		}
		page := v.get("/")
		if csp := page.Header.Get("Content-Security-Policy"); !strings.Contains(csp, "default-src 'none'") || !strings.Contains(csp, "frame-ancestors 'none'") || strings.Contains(csp, "unsafe") {
			t.Errorf("Content-Security-Policy: %s", csp)
		}
		if strings.Contains(page.body, r.Cookies()[0].Value) {
			t.Error("the page contains the session's token")
		}
		if r := v.get("/v1/nodes"); r.StatusCode != http.StatusUnauthorized {
			t.Errorf("the API accepted a cookie, which would bypass CSRF protection: %s", r.Status)
		}
	})

	t.Run("forged requests change nothing", func(t *testing.T) {
		v, other := f.signIn(f.URL(), "victim", api.Admin), f.signIn(f.URL(), "other", api.Viewer)
		dialog := v.get(createOperator)
		for name, r := range map[string]response{
			"no token":           v.post(createOperator, dialog.form(append(newOperator, "csrf", "")...)),
			"another's token":    v.post(createOperator, dialog.form(append(newOperator, "csrf", other.get("/").form().Get("csrf"))...)),
			"another origin":     v.post(createOperator, dialog.form(newOperator...), "Origin", "https://evil.test"),
			"a sibling site":     v.post(createOperator, dialog.form(newOperator...), "Sec-Fetch-Site", "same-site"),
			"cross-site sign-in": v.post("/signin", url.Values{"name": {"other"}, "password": {testPassword}}, "Sec-Fetch-Site", "cross-site"),
		} {
			if r.StatusCode != http.StatusForbidden {
				t.Errorf("%s: %s", name, r.Status)
			}
		}
		v.get(createOperator + "?" + dialog.form(newOperator...).Encode())
		if changes := f.changesBy("victim"); len(changes) > 0 {
			t.Fatalf("changes: %v", changes)
		}
		if r := v.post(createOperator, dialog.form(newOperator...)); !r.succeeded() {
			t.Errorf("the genuine request failed: %s", textOf(r.root))
		}
	})

	t.Run("a session ends with its token", func(t *testing.T) {
		v := f.signIn(f.URL(), "leaver", api.Admin)
		base, _ := url.Parse(f.URL())
		stolen := client.NewWithTransport(f.URL(), v.http.Jar.Cookies(base)[0].Value, f.transport)
		check(t, errorOf(stolen.CurrentOperator(t.Context())))
		v.post("/signout", v.get("/").form())
		if _, err := stolen.CurrentOperator(t.Context()); !api.IsCode(err, api.CodeUnauthenticated) {
			t.Errorf("using the token after signing out: %v", err)
		}

		v = f.signIn(f.URL(), "demoted", api.Admin)
		form := v.get(createOperator).form("name", "late", "password", testPassword)
		check(t, errorOf(f.admin.ChangeOperator(t.Context(), "demoted", api.OperatorChange{Role: api.Viewer})))
		if r := v.post(createOperator, form); r.StatusCode != http.StatusForbidden {
			t.Errorf("submitting after a demotion: %s", r.Status)
		}
		check(t, errorOf(f.admin.RemoveOperator(t.Context(), "demoted", api.RemoveOperatorRequest{})))
		if r := v.get("/machines", "HX-Request", "true"); r.StatusCode != http.StatusUnauthorized {
			t.Errorf("refreshing after removal: %s", r.Status)
		}
	})

	t.Run("the sign-in link works once, on loopback", func(t *testing.T) {
		link, err := f.OpenConsole(t.Context())
		check(t, err)
		u, err := url.Parse(link)
		check(t, err)
		first, second := f.newVisitor("http://"+u.Host), f.newVisitor("http://"+u.Host)
		if r := first.get(u.RequestURI(), "Host", "rebound.test"); r.StatusCode != http.StatusMisdirectedRequest {
			t.Errorf("another host name: %s", r.Status)
		}
		first.get(u.RequestURI())
		second.get(u.RequestURI())
		if a, b := first.get("/"), second.get("/"); a.StatusCode != http.StatusOK || b.StatusCode != http.StatusSeeOther {
			t.Errorf("first visitor: %s; second visitor: %s", a.Status, b.Status)
		}
		if r := first.get("/v1/version"); r.StatusCode != http.StatusNotFound {
			t.Errorf("the API is served without TLS: %s", r.Status)
		}
	})
}
