package httpapi

import (
	"context"
	"errors"
	"net"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

type sessionKey struct{}

func sessionOf(ctx context.Context) Session { return ctx.Value(sessionKey{}).(Session) }

// authorize is the only place where access is decided. It runs before the body is read.
// Routes that allow anonymous callers ignore credentials.
func (a *API) admit(ctx huma.Context, next func(huma.Context)) {
	acts, _ := ctx.Operation().Metadata[actionsKey].([]api.Action)
	caller := api.Caller{Source: source(ctx.RemoteAddr())}
	if !mayAny(caller, acts) {
		proof, ok := proofOf(ctx)
		if !ok {
			a.refuse(ctx, api.Problemf(api.CodeUnauthenticated,
				"authentication required: send an operator's token or an API key (Authorization: Bearer …), or a node certificate"))
			return
		}
		c, err := a.svc.Authenticate(ctx.Context(), proof, caller.Source)
		if err != nil {
			a.refuse(ctx, (*api.Problem)(a.problemOf(ctx.Context(), err)))
			return
		}
		c.Source = caller.Source
		caller = c
		ctx = huma.WithValue(ctx, heldKey{}, held{proof, caller.Source})
	}
	if q, ok := ctx.Context().Value(askedKey{}).(*asked); ok {
		q.caller = caller
	}
	if !mayAny(caller, acts) {
		a.refuse(ctx, api.Problemf(api.CodeForbidden, "%s may not do this (requires %s)", reach(caller), acts[0]))
		return
	}
	leave, p := a.place(ctx, caller)
	if p != nil {
		a.refuse(ctx, p)
		return
	}
	defer leave()
	next(huma.WithValue(ctx, sessionKey{}, a.svc.As(caller)))
}

func mayAny(c api.Caller, acts []api.Action) bool {
	for _, act := range acts {
		if c.May(act) {
			return true
		}
	}
	return false
}

func reach(c api.Caller) string {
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
func proofOf(ctx huma.Context) (Proof, bool) {
	if bearer, ok := bearerOf(ctx.Header("Authorization")); ok {
		return Proof{Bearer: bearer}, true
	}
	if t := ctx.TLS(); t != nil && len(t.PeerCertificates) > 0 {
		return Proof{Certificate: t.PeerCertificates[0]}, true
	}
	return Proof{}, false
}

func bearerOf(header string) (string, bool) {
	scheme, token, ok := strings.Cut(header, " ")
	token = strings.TrimSpace(token)
	return token, ok && strings.EqualFold(scheme, "Bearer") && token != ""
}

func source(remote string) string {
	if host, _, err := net.SplitHostPort(remote); err == nil {
		return host
	}
	return remote
}

// savedCredentials keeps a request's credentials, so that long requests can revalidate
// them.
type held struct {
	proof  Proof
	source string
}

type heldKey struct{}

// whileTrusted returns a context that is canceled when the caller's credentials expire
// or are revoked. Every long-running request must use it, so that a revoked secret gets
// no further data.
func (a *API) whileTrusted(ctx context.Context) (context.Context, context.CancelFunc) {
	h, ok := ctx.Value(heldKey{}).(held)
	if !ok { // anonymous
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := a.svc.Trusted(ctx, h.proof, h.source); err != nil {
			cancel(lostTrust{err})
		}
	}()
	return ctx, func() { cancel(nil); <-done }
}

// revokedError is the cancellation cause set by whileTrusted.
type lostTrust struct{ error }

func (l lostTrust) Unwrap() error { return l.error }

// revocationCause returns the reason why whileTrusted canceled ctx, or nil.
func distrusted(ctx context.Context) error {
	var l lostTrust
	if errors.As(context.Cause(ctx), &l) {
		return l.error
	}
	return nil
}
