package httpapi

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// Every agent keeps a poll waiting, so the stacks of those requests are a large part of the
// control plane's memory. Waiting inside huma's handler takes a stack of 32 KiB. So huma only
// decodes a poll, and the poll waits in runPoll after huma has returned, which takes 16 KiB.
// The runtime shrinks a stack to that size only if less than about 7 KiB of it is in use.

// A decodedPoll wraps the huma.Context of an agent's long poll while huma, the HTTP framework, decodes
// the request. It carries the rest of the work out of huma's handler to runPoll.
type decodedPoll struct {
	humaContext
	respond func(huma.Context) // waits for the poll's result and sends it; nil if huma rejected the request
}

type (
	// humaContext is embedded under this alias, because a field named Context would hide the method Context.
	humaContext    = huma.Context
	decodedPollKey struct{}
)

func (p *decodedPoll) Unwrap() huma.Context { return p.humaContext }

// SetStatus passes on the status of a rejected request. Once a poll has been decoded, huma sets a status
// for the handler's empty result. That status is ignored, because the real response comes later.
func (p *decodedPoll) SetStatus(status int) {
	if p.respond == nil {
		p.humaContext.SetStatus(status)
	}
}

// runPoll is the middleware that runs the operations registered by handlePoll.
func (a *API) runPoll(ctx huma.Context, next func(huma.Context)) {
	if !routeOf(ctx).polls {
		next(ctx)
		return
	}
	p := new(decodedPoll)
	p.humaContext = huma.WithValue(ctx, decodedPollKey{}, p)
	next(p)
	if p.respond != nil {
		p.respond(ctx)
	}
}

// handlePoll is like handleJSON, for a long poll that every agent makes. The handler that it registers
// does not call f, but leaves a function in the decodedPoll, with which runPoll calls f later.
func handlePoll[I, O any](a *API, o *api.Operation, f func(context.Context, Session, *I) (O, error)) {
	r := newRoute(o)
	r.polls = true
	register(a, r, func(ctx context.Context, in *I) (*reply[O], error) {
		ctx.Value(decodedPollKey{}).(*decodedPoll).respond = func(hc huma.Context) {
			out := new(O)
			a.respondToPoll(hc, out, func(ctx context.Context) (err error) {
				*out, err = f(ctx, sessionOf(ctx), in)
				return err
			})
		}
		return nil, nil
	})
}

// respondToPoll calls wait, which fills in the response that out points to. It then sends that response,
// or the error.
func (a *API) respondToPoll(hc huma.Context, out any, wait func(context.Context) error) {
	// Stop waiting when the server shuts down, or when the caller's credentials expire or are revoked.
	ctx, end := a.untilDrained(hc.Context())
	defer end()
	ctx, end = a.whileTrusted(ctx)
	defer end()
	err := wait(ctx)
	if revoked := revocationCause(ctx); revoked != nil {
		err = revoked
	}
	if err != nil {
		a.rejectRequest(hc, (*api.Problem)(a.toProblem(ctx, err)))
		return
	}
	hc.SetHeader("Content-Type", "application/json")
	hc.SetStatus(http.StatusOK)
	// Updates that many agents receive, such as those of the DNS zone, are already encoded. Write them
	// from that one copy, to save memory.
	if r, ok := out.(*api.LinkResponse); ok && len(r.Shared) > 0 {
		_ = writeLinkResponse(hc.BodyWriter(), *r) // the client may have disconnected
		return
	}
	_ = a.huma.Marshal(hc.BodyWriter(), "application/json", out) // the client may have disconnected
}
