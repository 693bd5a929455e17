package main

import (
	"html"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

// An ssoSite is a musterd and its identity provider.
type ssoSite struct {
	*daemon
	provider *identityProvider
}

func wantProblem(t *testing.T, err error, code api.Code, text string) {
	t.Helper()
	if !api.IsCode(err, code) || !strings.Contains(err.Error(), text) {
		t.Errorf("got error %v, want %s with %q", err, code, text)
	}
}

func (s ssoSite) startLogin(t *testing.T, flow api.SSOFlow) api.SSOLogin {
	t.Helper()
	login, err := s.anonymous.StartSSOLogin(t.Context(), api.StartSSORequest{Flow: flow})
	check(t, err)
	return login
}

// approve approves a login of the code flow and returns the request that finishes it.
func (s ssoSite) approve(t *testing.T, login api.SSOLogin, subject string) api.FinishSSORequest {
	t.Helper()
	q := newBrowser(t, s.daemon).approve(login.URL, subject).Query()
	return api.FinishSSORequest{Handle: login.Handle, State: q.Get("state"), Code: q.Get("code"), Error: q.Get("error")}
}

func (s ssoSite) finish(t *testing.T, r api.FinishSSORequest) error {
	_, err := s.anonymous.FinishSSOLogin(t.Context(), r)
	return err
}

// login runs the code flow, checks the resulting operator and role, and returns the token.
func (s ssoSite) login(t *testing.T, subject, operator string, role api.Role) string {
	t.Helper()
	result, err := s.anonymous.FinishSSOLogin(t.Context(), s.approve(t, s.startLogin(t, api.SSOCodeFlow), subject))
	check(t, err)
	if got := result.Token; got.Operator != operator || got.Role != role {
		t.Errorf("logged in as %s (%s), want %s (%s)", got.Operator, got.Role, operator, role)
	}
	return result.Token.Token
}

// TestSSO runs musterd and the CLI against a real identity provider.
func TestSSO(t *testing.T) {
	t.Parallel()
	d := newDaemon(t, newKeyPair(t, tomorrow(), "127.0.0.1"))
	s := ssoSite{d, newIdentityProvider(t, d)}

	// musterd starts before the provider.
	d.start(t)
	d.waitForLog(t, "cannot reach the identity provider")
	d.admin(t)
	methods, err := d.anonymous.LoginMethods(t.Context())
	check(t, err)
	if want := (api.SSOMethod{Issuer: s.provider.issuer(), ConsoleURL: "https://" + d.siteListen}); methods.SSO == nil || *methods.SSO != want {
		t.Errorf("login method %+v, want %+v", methods.SSO, want)
	}
	_, err = d.anonymous.StartSSOLogin(t.Context(), api.StartSSORequest{Flow: api.SSOCodeFlow})
	wantProblem(t, err, api.CodeUnavailable, "log in with a password")

	s.provider.start(t)
	s.provider.setAccount(t, "u-maria", member("maria", "staff", "ops"))
	t.Run("claims", s.testClaims)
	t.Run("forged responses", s.testForgedResponses)
	t.Run("group change", s.testGroupChange)
	t.Run("device flow", s.testDeviceFlow)

	// Another process finishes the login, as another replica would. The restart also
	// resets the rate limits.
	finish := s.approve(t, s.startLogin(t, api.SSOCodeFlow), "u-maria")
	logged := d.log.String()
	d.stop()
	d.start(t)
	d.waitForLog(t, "redirect_uri="+s.provider.RedirectURI)
	result, err := d.anonymous.FinishSSOLogin(t.Context(), finish)
	check(t, err)

	t.Run("console", s.testConsole)

	// An outage of the provider affects only new logins through it.
	interrupted := s.approve(t, s.startLogin(t, api.SSOCodeFlow), "u-maria")
	s.provider.stop()
	wantProblem(t, s.finish(t, interrupted), api.CodeUnavailable, "identity provider is unavailable")
	d.admin(t)
	_, err = d.anonymous.WithToken(result.Token.Token).Operators(t.Context())
	check(t, err)

	for _, secret := range []string{s.provider.Secret, finish.Code, finish.Handle, interrupted.Code, result.Token.Token} {
		if strings.Contains(logged+d.log.String(), secret) {
			t.Errorf("the log contains the secret %q", secret)
		}
	}
}

func (s ssoSite) testClaims(t *testing.T) {
	s.login(t, "u-maria", "sso:maria", api.Admin)
	s.provider.setAccount(t, "u-token", account{IDToken: map[string]any{"email": "tom@example.com", "groups": "ops"}, UserInfo: map[string]any{"groups": []string{"staff"}}})
	s.login(t, "u-token", "sso:tom@example.com", api.Admin)
	s.provider.setAccount(t, "u-nameless", member("", "staff"))
	s.login(t, "u-nameless", "sso:u-nameless", api.Viewer)
	s.provider.setAccount(t, "u-admin", member("admin", "staff"))
	s.login(t, "u-admin", "sso:admin", api.Viewer)

	s.provider.setAccount(t, "u-guest", member("guest", "visitors", "Ops"))
	wantProblem(t, s.finish(t, s.approve(t, s.startLogin(t, api.SSOCodeFlow), "u-guest")), api.CodeForbidden, "cannot log in as guest: the account is in no group")
	s.waitForLog(t, `subject=u-guest groups="[Ops visitors]"`)
}

func (s ssoSite) testForgedResponses(t *testing.T) {
	approved := func() api.FinishSSORequest { return s.approve(t, s.startLogin(t, api.SSOCodeFlow), "u-maria") }
	mine, theirs := approved(), approved()
	wantRejected := func(r api.FinishSSORequest, text string) {
		t.Helper()
		wantProblem(t, s.finish(t, r), api.CodeUnauthenticated, text)
	}
	wantRejected(api.FinishSSORequest{Handle: mine.Handle, State: theirs.State, Code: theirs.Code}, "response belongs to another login")
	wantRejected(api.FinishSSORequest{Handle: mine.Handle, Code: mine.Code}, "response belongs to another login")
	wantRejected(api.FinishSSORequest{State: mine.State, Code: mine.Code}, "not started here")
	wantRejected(api.FinishSSORequest{Handle: mine.Handle, State: mine.State, Error: "access_denied"}, "denied at the identity provider")
	wantRejected(api.FinishSSORequest{Handle: mine.Handle, State: mine.State, Code: theirs.Code}, "rejected the code") // PKCE
	check(t, s.finish(t, mine))
	wantRejected(mine, "used already")

	login := s.startLogin(t, api.SSOCodeFlow)
	u, err := url.Parse(login.URL)
	check(t, err)
	login.URL = strings.Replace(login.URL, "nonce="+u.Query().Get("nonce"), "nonce=other", 1)
	wantRejected(s.approve(t, login, "u-maria"), "ID token belongs to another login")

	s.provider.setAccount(t, "impostor", member("impostor", "ops"))
	wantProblem(t, s.finish(t, s.approve(t, s.startLogin(t, api.SSOCodeFlow), "impostor")), api.CodeUnavailable, "misconfigured")
	s.waitForLog(t, "the subject differs")
}

func (s ssoSite) testGroupChange(t *testing.T) {
	s.provider.setAccount(t, "u-gil", member("gil", "ops"))
	first := s.anonymous.WithToken(s.login(t, "u-gil", "sso:gil", api.Admin))
	_, err := first.Operators(t.Context())
	check(t, err)

	s.provider.setAccount(t, "u-gil", member("gilbert", "staff"))
	s.login(t, "u-gil", "sso:gil", api.Viewer)
	_, err = first.Operators(t.Context())
	wantProblem(t, err, api.CodeForbidden, "role viewer")

	s.provider.setAccount(t, "u-gil", member("gilbert"))
	wantProblem(t, s.finish(t, s.approve(t, s.startLogin(t, api.SSOCodeFlow), "u-gil")), api.CodeForbidden, "in no group")
	_, err = first.Operators(t.Context())
	wantProblem(t, err, api.CodeUnauthenticated, "")
}

func (s ssoSite) testDeviceFlow(t *testing.T) {
	login := s.startLogin(t, api.SSODeviceFlow)
	poll := api.FinishSSORequest{Handle: login.Handle}
	if result, err := s.anonymous.FinishSSOLogin(t.Context(), poll); err != nil || result.Token != nil {
		t.Fatalf("before approval: %+v, %v", result, err)
	}
	newBrowser(t, s.daemon).approve(login.URL, "u-maria")
	check(t, s.finish(t, poll))
	wantProblem(t, s.finish(t, poll), api.CodeUnauthenticated, "used already")

	home := t.TempDir()
	loginAs := func(subject string, wantCode int, want string) {
		t.Helper()
		out := new(testbed.Buffer)
		cmd := s.muster(t, home, "auth", "login", "--sso")
		cmd.Stdout, cmd.Stderr = out, out
		check(t, cmd.Start())
		testbed.WaitFor(t, "the CLI prints a URL", func() bool { return regexp.MustCompile("Waiting|error").MatchString(out.String()) })
		t.Log(out)
		newBrowser(t, s.daemon).approve(regexp.MustCompile(`https://\S+`).FindString(out.String()), subject)
		if err := cmd.Wait(); cmd.ProcessState.ExitCode() != wantCode || !strings.Contains(out.String(), want) {
			t.Fatalf("login as %s: %v\n%s", subject, err, out)
		}
	}
	s.provider.setAccount(t, "u-nobody", member("nobody"))
	loginAs("u-nobody", 5, "cannot log in as nobody: the account is in no group")
	loginAs("u-maria", 0, "logged in as sso:maria (admin)")
	for _, c := range [][2]string{
		{"auth operator ls", `(?m)^sso:maria +admin`},
		{"audit ls", `sso:maria +login`},
		{"auth operator set sso:maria --role viewer", `at the identity provider`},
		{"auth login --sso --name maria", `--name cannot be combined with --sso`},
		{"auth operator rm sso:maria --yes", `operator sso:maria removed`},
		{"auth operator ls", `credentials were rejected`},
	} {
		if out, err := s.muster(t, home, strings.Fields(c[0])...).CombinedOutput(); !regexp.MustCompile(c[1]).Match(out) {
			t.Errorf("muster %s: %v, and no match for %q in\n%s", c[0], err, c[1], out)
		}
	}
}

var ssoButton = regexp.MustCompile(`href="([^"]+)">Sign in with SSO<`)

func (s ssoSite) testConsole(t *testing.T) {
	console := "https://" + s.siteListen
	// signIn opens a page, clicks the button and returns the provider's redirect.
	signIn := func(b browser, path, subject string) string {
		t.Helper()
		p := b.open(console + path)
		link := ssoButton.FindStringSubmatch(p.text)
		if link == nil {
			t.Fatalf("no button in %s", p.text)
		}
		return b.approve(html.UnescapeString(link[1]), subject).String()
	}
	wantRefused := func(b browser, callback string, status int, text string) {
		t.Helper()
		if p := b.open(callback); p.StatusCode != status || !strings.Contains(p.text, text) || !ssoButton.MatchString(p.text) {
			t.Errorf("got %s, want status %d and %q:\n%s", p.Status, status, text, p.text)
		}
		if p := b.open(console + "/access/operators"); p.Request.URL.Path != "/signin" {
			t.Errorf("signed in after %q", text)
		}
	}

	maria, other := newBrowser(t, s.daemon), newBrowser(t, s.daemon)
	callback := signIn(maria, "/access/operators", "u-maria")
	wantRefused(other, callback, http.StatusUnauthorized, "not started here")
	guestCallback := signIn(other, "/signin", "u-guest")
	wantRefused(other, callback, http.StatusUnauthorized, "belongs to another login")
	wantRefused(other, guestCallback, http.StatusForbidden, "in no group that has a role")
	wantRefused(maria, strings.Replace(callback, "state=", "state=x", 1), http.StatusUnauthorized, "belongs to another login")
	p := maria.open(callback)
	if p.StatusCode != http.StatusOK || p.Request.URL.Path != "/access/operators" || !strings.Contains(p.text, "sso:maria") {
		t.Errorf("after signing in: %s at %s\n%s", p.Status, p.Request.URL, p.text)
	}
	if strings.Contains(p.text, "/actions/operator-password") {
		t.Error("the console offers to change a password that does not exist")
	}
	if p := maria.open(callback); p.StatusCode != http.StatusUnauthorized {
		t.Errorf("replayed redirect: %s", p.Status)
	}

	for _, next := range []string{"https://evil.example/", "//evil.example", `/\evil.example`, "/" + strings.Repeat("x", 5000)} {
		b := newBrowser(t, s.daemon)
		callback := signIn(b, "/signin?next="+url.QueryEscape(next), "u-maria")
		b.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
		if got := b.open(callback).Header.Get("Location"); got != "/" {
			t.Errorf("next=%.40q redirects to %.40q, want /", next, got)
		}
	}
}
