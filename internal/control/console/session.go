package console

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
)

// A session is an operator token in a cookie that scripts cannot read. The console stores
// nothing itself, so any replica can serve any request.

const (
	maxFormBytes   = 4 << 20
	maxSignInBytes = 8 << 10
	maxDeviceBytes = 128
	signInLinkTTL  = time.Hour
)

func (c *Console) registerSessionRoutes() {
	c.mux.HandleFunc("GET /signin", func(w http.ResponseWriter, r *http.Request) {
		c.showSignIn(w, r, http.StatusOK, signInPage{Next: r.URL.Query().Get("next")})
	})
	c.mux.HandleFunc("POST /signin", c.signInWithPassword)
	c.mux.HandleFunc("GET /signin/link", c.signInWithLink)
	c.mux.HandleFunc("GET "+ssoStartPath, c.startSSO)
	c.mux.HandleFunc("GET "+api.SSOCallbackPath, c.finishSSO)
	c.mux.Handle("POST /signout", c.withSession(signOut))
}

// newCookie returns a cookie without a value. Over HTTPS its name gets the prefix "__Host-", which
// stops other hosts in the same domain from setting the cookie.
func newCookie(r *http.Request, name string) *http.Cookie {
	cookie := &http.Cookie{Name: name, Path: "/", HttpOnly: true, SameSite: http.SameSiteLaxMode}
	if r.TLS != nil {
		cookie.Name, cookie.Secure = "__Host-"+name, true
	}
	return cookie
}

const (
	sessionCookie = "muster_session"
	// deviceCookie holds api.Token.Device, and outlives the session. It proves that this browser
	// has signed in before, so that its next sign-in is not throttled because of failed sign-ins by
	// others at the same IP address.
	deviceCookie    = "muster_device"
	deviceCookieTTL = 365 * 24 * time.Hour
)

// csrfToken returns the value that a session's forms must send. The value is a hash, so that pages
// do not reveal the session's token.
func csrfToken(token string) string {
	sum := sha256.Sum256([]byte("muster console CSRF\x00" + token))
	return hex.EncodeToString(sum[:])
}

// withSession is like withOperator. It also reads the form of a POST request and checks its CSRF token.
func (c *Console) withSession(serve func(*request)) http.Handler {
	return c.withOperator(func(r *request) {
		if r.Method == http.MethodPost {
			if !readForm(r.w, r.Request, maxFormBytes) {
				return
			}
			if !r.checkCSRF(r.PostForm.Get("csrf")) {
				return
			}
		}
		serve(r)
	})
}

// checkCSRF reports whether token is the session's CSRF token. If not, it responds with 403.
func (r *request) checkCSRF(token string) bool {
	if subtle.ConstantTimeCompare([]byte(token), []byte(r.csrf)) != 1 {
		http.Error(r.w, "this form belongs to another session; reload the page and try again", http.StatusForbidden)
		return false
	}
	return true
}

// withOperator returns a handler that calls the serve function for a signed-in operator, and sends
// anyone else to the sign-in page.
func (c *Console) withOperator(serve func(*request)) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, hr *http.Request) {
		cookie, err := hr.Cookie(newCookie(hr, sessionCookie).Name)
		if err != nil {
			requireSignIn(w, hr)
			return
		}
		r := &request{
			Request: hr,
			w:       w,
			console: c,
			ctx:     hr.Context(),
			now:     c.now(),
			api:     c.newClient(hr, cookie.Value),
			csrf:    csrfToken(cookie.Value),
		}
		r.operator, err = r.api.CurrentOperator(r.ctx)
		switch {
		case api.IsCode(err, api.CodeUnauthenticated), api.IsCode(err, api.CodeForbidden):
			endSession(w, hr)
			requireSignIn(w, hr)
		case err != nil:
			r.writeError(err)
		default:
			serve(r)
		}
	})
}

// readForm parses the form in r's body. If it cannot, it responds with 400 and returns false.
func readForm(w http.ResponseWriter, r *http.Request, maxBytes int64) bool {
	r.Body = http.MaxBytesReader(w, r.Body, maxBytes)
	if err := r.ParseForm(); err != nil {
		http.Error(w, "the form is malformed or too large; nothing was changed; reload the page and try again", http.StatusBadRequest)
		return false
	}
	return true
}

func requireSignIn(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet || isPartial(r) {
		// For a form submission or a request for part of a page, respond with 401 and not a redirect, so
		// that the console's script can keep the page and what the operator has typed.
		http.Error(w, "your session has ended; sign in again", http.StatusUnauthorized)
		return
	}
	http.Redirect(w, r, withQuery("/signin", "next", r.URL.RequestURI()), http.StatusSeeOther)
}

// startSession stores the token in the browser's cookies, and redirects to the path in nextPath, or to
// "/" if that path is not on this site.
func (c *Console) startSession(w http.ResponseWriter, r *http.Request, t api.Token, nextPath string) {
	cookie := newCookie(r, sessionCookie)
	cookie.Value = t.Token
	cookie.MaxAge = int(t.ExpiresAt.Sub(c.now()).Seconds())
	http.SetCookie(w, cookie)
	if t.Device != "" {
		device := newCookie(r, deviceCookie)
		device.Value = t.Device
		device.MaxAge = int(deviceCookieTTL.Seconds())
		http.SetCookie(w, device)
	}
	http.Redirect(w, r, localPath(nextPath), http.StatusSeeOther)
}

func endSession(w http.ResponseWriter, r *http.Request) { deleteCookie(w, r, sessionCookie) }

func deleteCookie(w http.ResponseWriter, r *http.Request, name string) {
	cookie := newCookie(r, name)
	cookie.MaxAge = -1
	http.SetCookie(w, cookie)
}

// localPath returns target if it is a path on this site, and otherwise "/".
func localPath(target string) string {
	// url.Parse rejects control characters.
	if _, err := url.Parse(target); err != nil {
		return "/"
	}
	// "//host" leads to another site, and browsers read a backslash as a slash.
	if !strings.HasPrefix(target, "/") || strings.HasPrefix(target, "//") || strings.Contains(target, `\`) {
		return "/"
	}
	return target
}

// A signInPage is the data of the sign-in template.
type signInPage struct {
	Name    string
	Next    string // the page to open after signing in
	Error   string
	SSOLink string // empty unless single sign-on is configured
}

func (c *Console) showSignIn(w http.ResponseWriter, r *http.Request, status int, p signInPage) {
	p.SSOLink = c.ssoLink(r, p.Next)
	c.writeHTML(w, api.Operator{}, status, "signin", p)
}

func (c *Console) showSignInError(w http.ResponseWriter, r *http.Request, p signInPage, err error) {
	problem := c.toProblem(err)
	p.Error = sentence(problem.Error())
	c.showSignIn(w, r, problem.Status, p)
}

func (c *Console) signInWithPassword(w http.ResponseWriter, r *http.Request) {
	if !readForm(w, r, maxSignInBytes) {
		return
	}
	p := signInPage{Name: r.PostForm.Get("name"), Next: r.PostForm.Get("next")}
	login := api.Login{Name: p.Name, Password: r.PostForm.Get("password")}
	if saved, err := r.Cookie(newCookie(r, deviceCookie).Name); err == nil && len(saved.Value) <= maxDeviceBytes {
		login.Device = saved.Value
	}
	t, err := c.newClient(r, "").Login(r.Context(), login)
	if err != nil {
		c.showSignInError(w, r, p, err)
		return
	}
	c.startSession(w, r, t, p.Next)
}

func signOut(r *request) {
	if err := r.api.Logout(r.ctx); err != nil {
		r.writeError(err)
		return
	}
	endSession(r.w, r.Request)
	http.Redirect(r.w, r.Request, "/signin", http.StatusSeeOther)
}

// signInLinks holds the tokens of unused sign-in links, by the SHA-256 hash of the random code in
// each link's URL.
type signInLinks struct{ sync.Map }

type signInLink struct {
	token   api.Token
	expires time.Time
}

// NewSignInLink returns a path that starts a session with token t. It works once, within
// an hour, and only at this process, because the link is kept in memory.
func (c *Console) NewSignInLink(t api.Token) string {
	code := rand.Text()
	c.links.Store(sha256.Sum256([]byte(code)), signInLink{t, c.now().Add(signInLinkTTL)})
	return withQuery("/signin/link", "code", code)
}

func (c *Console) signInWithLink(w http.ResponseWriter, r *http.Request) {
	found, _ := c.links.LoadAndDelete(sha256.Sum256([]byte(r.URL.Query().Get("code"))))
	if link, ok := found.(signInLink); ok && c.now().Before(link.expires) {
		c.startSession(w, r, link.token, "/")
		return
	}
	if _, err := r.Cookie(newCookie(r, sessionCookie).Name); err == nil {
		// The browser already has a session, probably because it has used this link before.
		http.Redirect(w, r, "/", http.StatusSeeOther)
		return
	}
	p := signInPage{Error: "This sign-in link has been used or has expired. Sign in with a password."}
	c.showSignIn(w, r, http.StatusUnauthorized, p)
}
