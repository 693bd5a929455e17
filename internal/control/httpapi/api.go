// Package httpapi serves the HTTP API of a control plane. It decodes and validates
// requests, authorizes them in one place, and encodes responses and problems. The
// OpenAPI document is generated from the same Go types.
//
// The operations are declared in package api, and operation_gen.go binds them to a Session.
// For an api.OpX that sets Custom, the generated code calls the hand-written function bindX.
//
// The package must not access the database, make decisions about machines, or log
// secrets (bearer tokens, bodies, poll tokens).
package httpapi

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/url"
	"path"
	"reflect"
	"regexp"
	"runtime/debug"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/sys/safego"
)

// A Service is the control plane behind the API.
type Service interface {
	// Authenticate returns the caller that the credentials belong to. Every
	// authentication failure is a CodeUnauthenticated problem, except that a source
	// with too many failures gets CodeTooMany.
	Authenticate(ctx context.Context, p Credentials, source string) (api.Caller, error)
	// WatchTrust keeps checking the credentials of a long request until ctx ends. It calls revoke with
	// the reason once they are no longer valid, or once permit returns an error for the caller that
	// they identify. The returned function ends the watch, and waits for any call of permit or revoke
	// that is in progress.
	WatchTrust(
		ctx context.Context,
		p Credentials,
		source string,
		permit func(api.Caller) error,
		revoke func(error),
	) (stop func())
	// As returns a session for a caller that has already been authorized.
	As(c api.Caller) Session
	// AsPoller is like As, for an agent's long poll. Most requests are polls, and a Session takes kilobytes.
	AsPoller(c api.Caller) Poller
	// Ready returns nil if requests can be served, which requires the database.
	Ready(ctx context.Context) error
}

// A Session performs API operations on behalf of one caller.
type Session interface {
	api.Fleet
	api.BooterService
	api.AgentService
	api.LinkService
	api.ReplicaLinkService
	api.OperatorService
	api.SSOService
	OwnedJSONService
	Admitter
	BooterAdmitter
}

// Credentials are the unverified credentials of a request: a token or API key, or the
// connection's client certificate. For a certificate, TLS has proved only that the peer
// holds its key.
type Credentials struct {
	Bearer      string
	Certificate *x509.Certificate
}

// Options configures an API.
type Options struct {
	Version   string // program version, for the OpenAPI document
	Log       *slog.Logger
	Metrics   http.Handler       // serves /metrics to authorized callers
	OnRequest func(RequestStats) // called after every request
	OnRefusal func(Refusal)      // called after every refused request; must not block
	// Deduplicator stores idempotency keys. If it is nil, the keys of requests are ignored.
	Deduplicator Deduplicator
	// CADigest returns the value of api.CAHeader. It may be nil.
	CADigest func() string
	// Addresses returns the value of api.AddressesHeader. It may be nil.
	Addresses func() string
	// Gate refuses the requests that are not allowed in recovery mode, which follows a restore of the
	// database. If Gate is nil, no request is refused for that reason.
	Gate RecoveryGate
	// Confine checks the requests of operators whose accounts are limited to the nodes that match a
	// label selector. If Confine is nil, all requests of such operators are refused.
	Confine ConfineFunc
	// FleetQueue limits how many of the nodes' polls and small reports are processed at once. If it
	// is nil, the reports skip this queue.
	FleetQueue *ratelimit.Queue
	// OnMissedTurn is called when a node's request is refused because it waited too long in a queue.
	// It may be nil, and must not block.
	OnMissedTurn func(nodeID string)
}

// An API is the HTTP handler. Create it with New.
type API struct {
	svc           Service
	deduplicator  Deduplicator
	caDigest      func() string
	addresses     func() string
	gate          RecoveryGate
	confine       ConfineFunc
	log           *slog.Logger
	mux           *http.ServeMux
	huma          huma.API
	routes        map[string]*route // by pattern
	metrics       http.Handler
	onRequest     func(RequestStats)
	onRefusal     func(Refusal)
	onMissedTurn  func(nodeID string)
	spec          func() []byte // returns the OpenAPI document
	admission     admission
	keepalivePace keepalivePace
	drain         context.Context    // canceled by Drain
	stop          context.CancelFunc // cancels drain
}

// New returns an API that serves svc.
func New(svc Service, o Options) *API {
	a := &API{
		svc:          svc,
		deduplicator: o.Deduplicator,
		caDigest:     o.CADigest,
		addresses:    o.Addresses,
		gate:         o.Gate,
		confine:      o.Confine,
		log:          o.Log,
		mux:          http.NewServeMux(),
		routes:       map[string]*route{},
		metrics:      o.Metrics,
		onRequest:    o.OnRequest,
		onRefusal:    o.OnRefusal,
		onMissedTurn: o.OnMissedTurn,
		admission:    newAdmission(),
	}
	if a.log == nil {
		a.log = slog.New(slog.DiscardHandler)
	}
	a.admission.fleet = o.FleetQueue
	a.drain, a.stop = context.WithCancel(context.Background())

	cfg := huma.DefaultConfig("muster", o.Version)
	cfg.Info.Description = "Manages servers from network boot to removal. Errors are RFC 9457 problem details."
	cfg.CreateHooks = nil // huma's default hooks would add $schema to every response
	cfg.OpenAPIPath = ""
	cfg.DocsPath = ""
	cfg.SchemasPath = ""
	cfg.Components.Schemas = schemas()
	cfg.RejectUnknownQueryParameters = true
	strict := huma.Format{Marshal: marshalBody, Unmarshal: unmarshalBody}
	cfg.Formats = map[string]huma.Format{"application/json": strict, "json": strict}
	cfg.Components.SecuritySchemes = map[string]*huma.SecurityScheme{
		"bearer": {Type: "http", Scheme: "bearer", Description: "An operator's token or an API key"},
	}

	registering.Lock()
	defer registering.Unlock()
	a.huma = humago.New(a.mux, cfg)
	a.huma.UseMiddleware(a.authorize, a.runPoll, a.applyDryRun, a.applyReason, a.deduplicate)
	bindOperations(a)
	a.spec = sync.OnceValue(a.renderDocument) // the document is slow to render, and rarely requested
	return a
}

// schemas returns the registry that all APIs of a process share, because deriving the schemas from
// the types is most of the cost of New. The first call of New fills the registry, and later calls only
// read it.
var schemas = sync.OnceValue(func() huma.Registry {
	all := huma.NewMapRegistry("#/components/schemas/", schemaName)
	patchModuleSchema(all)
	return all
})

// registering keeps a second call of New from using the registry of schemas while the first call is
// still filling it.
var registering sync.Mutex

// schemaName names a type in the OpenAPI document, which has one namespace for all
// packages.
func schemaName(t reflect.Type, hint string) string {
	if t == reflect.TypeFor[module.Rollout]() {
		return "ModuleRollout"
	}
	return huma.DefaultSchemaNamer(t, hint)
}

// Drain ends all long polls and streams with a response that asks the client to retry.
// Call it before shutting down the server.
func (a *API) Drain() { a.stop() }

// Document returns the indented OpenAPI 3.1 document.
func (a *API) Document() []byte { return append([]byte(nil), a.spec()...) }

func (a *API) renderDocument() []byte {
	for _, r := range a.routes {
		r.documentResponses(a.huma.OpenAPI().Paths[r.Path()])
	}
	b, err := json.MarshalIndent(a.huma.OpenAPI(), "", "  ")
	if err != nil {
		panic(err) // the routes never change, so this is a programming error
	}
	return append(b, '\n')
}

// requestInfo is the state of one request, which the middleware shares through the request's context.
// Most of it ends up in the request's log line.
type requestInfo struct {
	api    *API // the API that serves the request
	caller api.Caller
	err    error
	dryRun bool
	reason string
	ticket queueTicket

	pattern string    // of the route; empty if there is none
	session Session   // set once the request is authorized, unless it is an agent's long poll
	poller  Poller    // set instead of session for such a poll
	poll    *openPoll // nil unless the request is an agent's long poll

	credentials Credentials // of a rejected request, for Refusal.Rejected; never logged
	isRehearsal bool        // the request came in the body of another request; see Rehearse
}

type requestInfoKey struct{}

// browserHeaders keep a browser from rendering or storing a response. All responses share the values.
var browserHeaders = http.Header{
	"X-Content-Type-Options":  {"nosniff"},
	"Content-Security-Policy": {"default-src 'none'; frame-ancestors 'none'"},
	"Referrer-Policy":         {"no-referrer"},
	"Cache-Control":           {"no-store"},
}

func requestInfoOf(ctx context.Context) *requestInfo {
	return ctx.Value(requestInfoKey{}).(*requestInfo)
}

func (a *API) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	start := time.Now()
	q := &requestInfo{api: a}
	r = r.WithContext(context.WithValue(r.Context(), requestInfoKey{}, q))
	if interval := keepaliveInterval(r); interval > 0 {
		keepalives := newKeepaliveWriter(w, interval, &a.keepalivePace)
		defer keepalives.stop()
		w = keepalives
	}
	// When the response begins, the request gives up its slots in the queues that limit concurrency. The
	// headers with the replicas' addresses and the CA are set only then, because their values may change
	// during a long poll.
	out := &statusRecorder{
		ResponseWriter: w,
		beforeHeader: func() {
			q.ticket.release()
			a.advertiseAddresses(w.Header(), q.caller)
			a.advertiseCA(w.Header())
		},
	}
	defer func() { q.ticket.finish(out.written) }()
	a.serveStep(out, r, func() { a.dispatch(out, r, q) })
	if q.poll != nil {
		a.awaitPoll(out, r, q.poll)
	}
	a.logRequest(r, q, out.status, time.Since(start))
	a.observeRefusal(r, q, q.pattern)
	a.observeRequest(q.pattern, out.status, time.Since(start))
}

// serveStep runs a part of the work for a request, and responds with an error if that panics. It uses a
// stack of its own, for the reason that is given in poll.go.
func (a *API) serveStep(out *statusRecorder, r *http.Request, step func()) {
	safego.OnOwnStack(func() {
		defer func() {
			v := recover()
			if v == nil {
				return
			}
			if v == http.ErrAbortHandler {
				panic(v)
			}
			safego.Record()
			a.log.Error("request handler panicked",
				"method", fmt.Sprintf("%.32s", r.Method),
				"path", redactedPath(r),
				"panic", v,
				"stack", string(debug.Stack()))
			if out.status == 0 {
				writeProblem(out, api.Problemf(api.CodeInternal, "internal error; see the musterd log for the stack trace"))
			}
		}()
		step()
	})
}

// dispatch checks a request's URL and calls the handler of its route.
func (a *API) dispatch(out *statusRecorder, r *http.Request, q *requestInfo) {
	// Every request with a body needs a deadline, because net/http waits even for a body that the handler
	// does not read. The error is ignored: a request from this process has no connection, and so no deadline.
	if r.ContentLength != 0 {
		_ = http.NewResponseController(out).SetReadDeadline(time.Now().Add(ratelimit.BodyTimeout))
	}
	h := out.Header()
	maps.Copy(h, browserHeaders)
	a.advertiseIdempotency(h)

	p := validateURL(r)
	if p != nil {
		writeProblem(out, p)
		return
	}
	q.reason, _ = extractParam(r, reasonParam)
	q.dryRun, p = extractDryRun(r)
	if p != nil {
		writeProblem(out, p)
		return
	}
	handler, pattern := a.mux.Handler(r)
	if pattern == "" {
		a.serveNoRoute(out, r, handler)
		return
	}
	q.pattern = pattern
	a.mux.ServeHTTP(out, r)
}

// validateURL rejects ambiguous URLs and characters that no key or name can contain. It
// runs before routing.
func validateURL(r *http.Request) *api.Problem {
	bad := func(s string) bool { return strings.ContainsRune(s, 0) || !utf8.ValidString(s) }
	if bad(r.URL.Path) {
		return api.Invalid("path", "may not contain NUL or bytes that are not UTF-8")
	}
	if p := r.URL.EscapedPath(); r.Method != http.MethodConnect && p != "*" && !isCleanPath(p) {
		return noRouteProblem(r) // the mux would redirect to the cleaned path instead
	}
	if r.URL.RawQuery == "" {
		return nil
	}
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		// The error's text is not passed on, because it may contain a poll token.
		return api.Invalid("query", "is malformed: a name or value is incorrectly encoded")
	}
	for name, values := range query {
		if bad(name) {
			return api.Invalid("query", "may not contain NUL or bytes that are not UTF-8")
		}
		if bad(values[0]) {
			return api.Invalid(name, "may not contain NUL or bytes that are not UTF-8")
		}
		if len(values) > 1 {
			return api.Invalid(name, "appears more than once")
		}
	}
	return nil
}

// isCleanPath reports whether p has no empty, "." or ".." segments. A trailing slash is allowed.
func isCleanPath(p string) bool {
	c := path.Clean(p)
	if c != "/" && strings.HasSuffix(p, "/") {
		c += "/"
	}
	return c == p
}

func noRouteProblem(r *http.Request) *api.Problem {
	return api.Problemf(api.CodeNotFound, "no such route: %s; see /openapi.json", redactedPath(r))
}

// secretInPath matches an API key, an operator's token or an enrollment token. Its group is the part
// before the secret, which may be shown.
var secretInPath = regexp.MustCompile(`((?:mus(?:op)?_[a-z2-7]{12}|musen[0-9]+)_)[A-Za-z0-9_-]+`)

// hideSecrets removes the secrets that a caller has passed in place of a name from a text that quotes the request.
func hideSecrets(text string) string { return secretInPath.ReplaceAllString(text, "${1}…") }

// HideSecretsInLog is a ReplaceAttr function for the handler of musterd's log. Any error may quote a request.
func HideSecretsInLog(_ []string, a slog.Attr) slog.Attr {
	if kind := a.Value.Kind(); kind != slog.KindString && kind != slog.KindAny {
		return a
	}
	if text := a.Value.String(); secretInPath.MatchString(text) {
		return slog.String(a.Key, hideSecrets(text))
	}
	return a
}

// redactedPath returns a request's path for logs and messages. It truncates the path
// and removes any secret that was passed in place of an ID.
func redactedPath(r *http.Request) string {
	const maxPathBytes = 256
	return truncate(hideSecrets(r.URL.Path), maxPathBytes)
}

// truncate cuts s to at most maxBytes of valid UTF-8 and appends an ellipsis, if s is longer than that.
func truncate(s string, maxBytes int) string {
	if len(s) <= maxBytes {
		return s
	}
	return strings.ToValidUTF8(s[:maxBytes], "") + "…"
}

// serveNoRoute converts the mux's plain-text 404 and 405 responses to problems.
func (a *API) serveNoRoute(w http.ResponseWriter, r *http.Request, h http.Handler) {
	// Run the mux's error handler h with its output discarded, to learn which of the two it would send.
	probe := &statusRecorder{ResponseWriter: discardWriter{http.Header{}}}
	h.ServeHTTP(probe, r)
	if probe.status == http.StatusMethodNotAllowed {
		allow := probe.Header().Get("Allow")
		w.Header().Set("Allow", allow)
		p := api.Problemf(api.CodeNotAllowed, "method %.32s is not allowed on %s", r.Method, redactedPath(r))
		p.Allowed = strings.Split(allow, ", ")
		writeProblem(w, p)
		return
	}
	writeProblem(w, noRouteProblem(r))
}

// logRequest logs one line, without the query (which may hold a poll token), headers or
// body. Successful requests from machines and booters are logged at debug level,
// because their volume would hide the actions of operators.
func (a *API) logRequest(r *http.Request, q *requestInfo, status int, took time.Duration) {
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	level := slog.LevelDebug
	switch {
	case status >= 500 && status != http.StatusServiceUnavailable:
		level = slog.LevelError
	case status == http.StatusServiceUnavailable && r.Context().Err() == nil:
		// An outage can fail every request. The log summarizes repeated warnings, but not repeated lines
		// of lower levels.
		level = slog.LevelWarn
	case status >= 400, !q.caller.IsMachine() && !isRead:
		level = slog.LevelInfo
	}
	// The failures of anonymous callers and machines are logged at a limited rate, so that a flood of them
	// cannot fill the disk or push other lines out of the journal.
	mayFlood := isAnonymous(q.caller) || q.caller.IsMachine()
	if level == slog.LevelInfo && status >= 400 && mayFlood {
		if _, err := a.admission.failureLog.Reserve(time.Now(), remoteHost(r.RemoteAddr), false); err != nil {
			level = slog.LevelDebug
		}
	}
	if !a.log.Enabled(r.Context(), level) {
		return
	}
	attrs := []slog.Attr{
		slog.String("method", fmt.Sprintf("%.32s", r.Method)),
		slog.String("path", redactedPath(r)),
		slog.Int("status", status),
		slog.Duration("took", took),
		slog.String("source", remoteHost(r.RemoteAddr)),
		slog.String("caller", q.caller.String()),
	}
	if q.dryRun {
		attrs = append(attrs, slog.Bool("dry_run", true))
	}
	if q.err != nil {
		attrs = append(attrs, slog.String("error", q.err.Error()))
	}
	a.log.LogAttrs(r.Context(), level, "request", attrs...)
}

// statusRecorder records the response status. Unwrap keeps http.ResponseController
// working, and ReadFrom saves io.Copy a second buffer.
type statusRecorder struct {
	http.ResponseWriter
	status       int
	written      int // bytes passed to Write
	once         sync.Once
	beforeHeader func() // called just before the header is written; may be nil
}

func (r *statusRecorder) Unwrap() http.ResponseWriter { return r.ResponseWriter }

func (r *statusRecorder) WriteHeader(code int) {
	r.once.Do(func() {
		r.status = code
		if r.beforeHeader != nil {
			r.beforeHeader()
		}
		r.ResponseWriter.WriteHeader(code)
	})
}

func (r *statusRecorder) Write(b []byte) (int, error) {
	r.WriteHeader(http.StatusOK)
	r.written += len(b)
	return r.ResponseWriter.Write(b)
}

func (r *statusRecorder) ReadFrom(src io.Reader) (int64, error) {
	r.WriteHeader(http.StatusOK)
	return io.Copy(r.ResponseWriter, src)
}

type discardWriter struct{ h http.Header }

func (d discardWriter) Header() http.Header         { return d.h }
func (d discardWriter) Write(b []byte) (int, error) { return len(b), nil }
func (d discardWriter) WriteHeader(int)             {}
