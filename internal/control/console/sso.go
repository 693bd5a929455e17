package console

import (
	"net/http"
	"net/url"

	"muster.internal/api"
)

const (
	ssoStartPath = "/signin/sso"
	// ssoCookie holds the handle (the encrypted state) of a login in progress, and the page to open
	// afterwards. The handle binds the identity provider's response to the browser that started
	// the login.
	ssoCookie = "muster_sso"
	// maxSSOCookieBytes is below the size at which browsers drop a cookie.
	maxSSOCookieBytes = 3800
)

// ssoLink returns the URL that starts single sign-on, or "" if single sign-on is not configured. The URL
// is on the host to which the identity provider redirects, because the login's cookie must be set there.
// The sign-in page uses a link and not a form, because the Content Security Policy stops a form from
// redirecting to the provider.
func (c *Console) ssoLink(r *http.Request, next string) string {
	methods, err := c.newClient(r, "").LoginMethods(r.Context())
	if err != nil {
		return "" // the page can still offer the password form
	}
	if methods.SSO == nil {
		return ""
	}
	return withQuery(methods.SSO.ConsoleURL+ssoStartPath, "next", next)
}

func (c *Console) startSSO(w http.ResponseWriter, r *http.Request) {
	next := r.URL.Query().Get("next")
	login, err := c.newClient(r, "").StartSSOLogin(r.Context(), api.StartSSORequest{Flow: api.SSOCodeFlow})
	if err != nil {
		c.showSignInError(w, r, signInPage{Next: next}, err)
		return
	}
	cookie := newCookie(r, ssoCookie)
	cookie.MaxAge = int(login.ExpiresAt.Sub(c.now()).Seconds())
	cookie.Value = url.Values{"handle": {login.Handle}, "next": {next}}.Encode()
	if len(cookie.Value) > maxSSOCookieBytes {
		cookie.Value = url.Values{"handle": {login.Handle}}.Encode()
	}
	http.SetCookie(w, cookie)
	http.Redirect(w, r, login.URL, http.StatusSeeOther)
}

// finishSSO handles the identity provider's redirect. It keeps ssoCookie after a failure, so that
// a forged or stale redirect cannot cancel a login in progress.
func (c *Console) finishSSO(w http.ResponseWriter, r *http.Request) {
	var saved url.Values
	if cookie, err := r.Cookie(newCookie(r, ssoCookie).Name); err == nil {
		saved, _ = url.ParseQuery(cookie.Value) // a malformed cookie yields no handle, which the API rejects
	}
	q := r.URL.Query()
	result, err := c.newClient(r, "").FinishSSOLogin(r.Context(), api.FinishSSORequest{
		Handle: saved.Get("handle"),
		State:  q.Get("state"),
		Code:   q.Get("code"),
		Error:  q.Get("error"),
	})
	p := signInPage{Next: saved.Get("next")}
	if err != nil {
		c.showSignInError(w, r, p, err)
		return
	}
	if result.Token == nil {
		// This happens if the cookie held the handle of a login by the OAuth device flow, which the
		// identity provider has not approved yet.
		c.showSignInError(w, r, p, api.Problemf(api.CodeUnauthenticated,
			"single sign-on failed: the identity provider has not approved it; sign in again"))
		return
	}
	deleteCookie(w, r, ssoCookie)
	c.startSession(w, r, *result.Token, p.Next)
}
