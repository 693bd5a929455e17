package httpapi

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

func sessionOf(ctx context.Context) Session { return requestInfoOf(ctx).session }

// authorize decides access before the body is read, and authorizeAgain repeats that for a change afterwards.
// Routes that allow anonymous callers ignore credentials.
func (a *API) authorize(ctx huma.Context, next func(huma.Context)) {
	session, p := a.openSession(ctx)
	if p != nil {
		a.rejectRequest(ctx, p)
		return
	}
	next(session)
}

// openSession authenticates and authorizes a request, and applies the route's limits. It returns the
// context in which the request runs.
func (a *API) openSession(ctx huma.Context) (huma.Context, *api.Problem) {
	o := routeOf(ctx).Operation
	caller := api.Caller{Source: remoteHost(ctx.RemoteAddr())}
	// A request may carry a signed position in the audit log, which reveals whether the database has lost changes.
	if err := a.observeCheckpoint(ctx, caller.Source); err != nil {
		return nil, (*api.Problem)(a.toProblem(ctx.Context(), err))
	}
	// The caller is still anonymous here. Credentials are checked only if the operation needs them.
	if !o.Permits(caller) {
		credentials, ok := credentialsOf(ctx)
		if !ok {
			return nil, api.Problemf(api.CodeUnauthenticated,
				"authentication required: send an operator's token or an API key (Authorization: Bearer …), or a node certificate")
		}
		c, err := a.svc.Authenticate(ctx.Context(), credentials, caller.Source)
		if err != nil {
			return nil, notStarted(a.toProblem(ctx.Context(), err))
		}
		c.Source = caller.Source
		caller = c
		// From now on, the connection counts against the caller's limit instead of its source address's.
		ratelimit.Identify(ctx.Context(), caller)
		ctx = huma.WithValue(ctx, savedCredentialsKey{}, &savedCredentials{
			credentials: credentials,
			source:      caller.Source,
			role:        caller.Role,
			selector:    caller.Selector,
			operation:   o,
		})
	}
	q := requestInfoOf(ctx.Context())
	q.caller = caller
	if !o.Permits(caller) {
		return nil, forbidden(caller, o)
	}
	if err := a.checkRecoveryMode(ctx, caller, o.Actions); err != nil {
		return nil, (*api.Problem)(a.toProblem(ctx.Context(), err))
	}
	release, p := a.enforceLimits(ctx, caller)
	if p != nil {
		return nil, p
	}
	q.ticket.releaseSlot = release
	if o == api.OpLinkNext {
		q.poller = a.svc.AsPoller(caller)
	} else {
		q.session = a.svc.As(caller)
	}
	return ctx, nil
}

// forbidden returns the error for a caller who may not call an operation, either because the caller is
// limited to some nodes or because the caller lacks the permission.
func forbidden(c api.Caller, o *api.Operation) *api.Problem {
	if c.Selector != "" && slices.ContainsFunc(o.Actions, c.May) {
		return api.Problemf(api.CodeForbidden, "an operator who is limited to %s may not do this, "+
			"because it is not confined to their nodes",
			c.Selector)
	}
	return api.Problemf(api.CodeForbidden, "%s may not do this (requires %s)", describeCaller(c), o.Actions[0])
}

func describeCaller(c api.Caller) string {
	if c.Operator != "" {
		return "an operator with role " + string(c.Role)
	}
	if c.Expired && c.NodeID == "" {
		return "a replacement key that has not yet been used to obtain a certificate"
	}
	if c.Expired {
		return "a node with an expired certificate, which it must renew first,"
	}
	if c.NodeID != "" {
		return "a node"
	}
	return "an API key of scope " + string(c.Scope)
}

// credentialsOf returns a request's credentials. A bearer token takes precedence over a
// certificate, because it is sent deliberately.
func credentialsOf(ctx huma.Context) (Credentials, bool) {
	if bearer, ok := bearerOf(ctx.Header("Authorization")); ok {
		return Credentials{Bearer: bearer}, true
	}
	if t := ctx.TLS(); t != nil && len(t.PeerCertificates) > 0 {
		return Credentials{Certificate: t.PeerCertificates[0]}, true
	}
	return Credentials{}, false
}

func bearerOf(header string) (string, bool) {
	scheme, token, ok := strings.Cut(header, " ")
	token = strings.TrimSpace(token)
	return token, ok && strings.EqualFold(scheme, "Bearer") && token != ""
}

func remoteHost(remote string) string {
	if host, _, err := net.SplitHostPort(remote); err == nil {
		return host
	}
	return remote
}

// savedCredentials keeps a request's credentials, so that long requests can revalidate
// them.
type savedCredentials struct {
	credentials Credentials
	source      string
	role        api.Role // the caller's role when the request began
	selector    string
	operation   *api.Operation
}

// permit returns an error if a request that is still open must end. c is the request's caller, with the
// role and selector that the caller has now.
func (s *savedCredentials) permit(c api.Caller) error {
	switch {
	case !s.operation.Permits(c):
		return forbidden(c, s.operation)
	case c.Role != s.role || c.Selector != s.selector:
		// The request still runs with the old access, so it might show what the operator may no longer see.
		p := api.Problemf(api.CodeUnavailable, "the access of operator %s has changed, and its role is %s; repeat the request",
			c.Operator, c.Role)
		p.RetryAfter = 1
		return p
	}
	return nil
}

type savedCredentialsKey struct{}

// authorizeAgain returns an error if the operator or API key that asks for a change has lost access since
// the request's headers arrived. The caller decides when the body ends, and so could otherwise keep a
// change ready, and complete it after their removal.
func (a *API) authorizeAgain(ctx context.Context, r *route) error {
	saved, isAuthenticated := ctx.Value(savedCredentialsKey{}).(*savedCredentials)
	if !isAuthenticated || r.Method() == http.MethodGet || requestInfoOf(ctx).caller.IsMachine() {
		return nil
	}
	caller, err := a.svc.Authenticate(ctx, saved.credentials, saved.source)
	if err != nil {
		return err
	}
	return saved.permit(caller)
}

// whileTrusted returns a context that is canceled when the caller's credentials expire, are
// revoked or lose the permission for the request. Event streams and long polls run in it.
func (a *API) whileTrusted(ctx context.Context) (context.Context, context.CancelFunc) {
	saved, ok := ctx.Value(savedCredentialsKey{}).(*savedCredentials)
	if !ok { // the caller is anonymous
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	stop := a.svc.WatchTrust(ctx, saved.credentials, saved.source, saved.permit, func(err error) { cancel(revokedError{err}) })
	return ctx, func() { cancel(nil); stop() }
}

// revokedError is the cancellation cause set by whileTrusted.
type revokedError struct{ error }

func (e revokedError) Unwrap() error { return e.error }

// revocationCause returns the reason why whileTrusted canceled ctx, or nil.
func revocationCause(ctx context.Context) error {
	if revoked, ok := errors.AsType[revokedError](context.Cause(ctx)); ok {
		return revoked.error
	}
	return nil
}
