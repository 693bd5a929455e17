// Package console serves the web console. It is a client of the HTTP API: every page and
// action calls the API in process with the token from the browser's session cookie, so it
// passes the same authorization, validation and limits as any other caller.
//
// A page is a function that returns components (component.go, table.go). Each component
// has one template, which escapes its text; pages contain no HTML. The browser reloads
// the current page every few seconds and merges the result into the document, so a page
// function must be cheap and must not change anything.
//
// Every change is an action (action.go), which the browser shows as a dialog. A resource's
// pages and actions are in the files that are named after it, and are listed in routes.go.
package console

import (
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// contentSecurityPolicy allows the console's own files and no inline scripts or styles.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; " +
	"connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"

// Options configures a Console.
type Options struct {
	Log *slog.Logger
	Now func() time.Time // default time.Now
	// ImportDir holds the files of an image while it is imported. The console creates and deletes it.
	ImportDir string
}

// A Console is the HTTP handler of the web console. Create it with New.
type Console struct {
	api       http.Handler
	log       *slog.Logger
	now       func() time.Time
	mux       *http.ServeMux
	origins   *http.CrossOriginProtection
	pages     map[string]route
	actions   map[string]*action
	links     signInLinks
	importDir string
	importing atomic.Bool // set during an image import; only one may run, to limit disk and CPU use
	templates sync.Map    // caches the HTML templates that templatesFor returns
}

// New returns a console for the API that apiHandler serves.
func New(apiHandler http.Handler, o Options) *Console {
	c := &Console{
		api:       apiHandler,
		log:       o.Log,
		now:       o.Now,
		mux:       http.NewServeMux(),
		origins:   http.NewCrossOriginProtection(),
		pages:     allPages(),
		actions:   map[string]*action{},
		importDir: o.ImportDir,
	}
	if c.log == nil {
		c.log = slog.New(slog.DiscardHandler)
	}
	if c.now == nil {
		c.now = time.Now
	}
	if err := os.RemoveAll(c.importDir); err != nil {
		c.log.Warn("cannot delete the files of an interrupted image import", "error", err)
	}
	for _, a := range allActions() {
		c.actions[a.ID] = a
	}
	for pattern, p := range c.pages {
		c.mux.Handle("GET "+pattern, c.withSession(servePage(p.build)))
	}
	c.mux.Handle("GET /actions/{action}", c.withSession(serveAction))
	c.mux.Handle("POST /actions/{action}", c.withSession(serveAction))
	c.mux.Handle("GET /disks/erasures/{machine}/download", c.withSession(serveCertificates))
	c.mux.Handle("GET "+caDownloadPath, c.withSession(serveCA))
	c.mux.Handle("GET "+machineExportPath, c.withSession(serveMachineExport))
	c.mux.Handle("POST "+imageUploadPath, c.withOperator(serveImageUpload))
	c.mux.Handle("GET /logs/stream", c.withSession(serveLogStream))
	c.mux.Handle("POST /serial/stream", c.withSession(serveSerialStream))
	c.mux.Handle("POST /serial/input", c.withSession(serveSerialInput))
	c.mux.HandleFunc("GET /static/", serveAsset)
	c.registerSessionRoutes()
	return c
}

// ServeHTTP serves the console, and passes requests for other paths to the API.
func (c *Console) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if strings.HasPrefix(r.URL.Path, "/v1/") || !c.hasRoute(r) {
		c.api.ServeHTTP(w, r)
		return
	}
	c.serveConsole(w, r)
}

// LoopbackHandler returns a handler for a listener without TLS on a loopback address. It
// serves only the console, and rejects other host names to prevent DNS rebinding.
func (c *Console) LoopbackHandler() http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !IsLoopback(r.Host) {
			http.Error(w, "this address serves the console only as localhost; use the HTTPS address", http.StatusMisdirectedRequest)
			return
		}
		c.serveConsole(w, r)
	})
}

// IsLoopback reports whether address, a host with an optional port, is localhost or a
// loopback IP address.
func IsLoopback(address string) bool {
	if host, _, err := net.SplitHostPort(address); err == nil {
		address = host
	}
	ip, err := netip.ParseAddr(strings.Trim(address, "[]"))
	return address == "localhost" || err == nil && ip.IsLoopback()
}

func (c *Console) hasRoute(r *http.Request) bool {
	_, pattern := c.mux.Handler(r)
	return pattern != ""
}

// transferTimeout limits the time to read a request's body, and to write a response.
const transferTimeout = 30 * time.Second

// limitWrite sets the deadline for writing a response. Call it before each write, so that a client
// that stops reading cannot keep the response in memory forever.
func limitWrite(w http.ResponseWriter) {
	http.NewResponseController(w).SetWriteDeadline(time.Now().Add(transferTimeout))
}

func (c *Console) serveConsole(w http.ResponseWriter, r *http.Request) {
	// Every request with a body needs a deadline, because net/http waits even for a body that the
	// handler does not read.
	if r.ContentLength != 0 {
		http.NewResponseController(w).SetReadDeadline(time.Now().Add(transferTimeout))
	}
	h := w.Header()
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "same-origin") // with no-referrer, forms would send "Origin: null"
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cache-Control", "no-store")
	if err := c.origins.Check(r); err != nil {
		http.Error(w, "the request came from another site and was refused", http.StatusForbidden)
		return
	}
	c.mux.ServeHTTP(w, r)
}
