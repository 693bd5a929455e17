package httpapi

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// Every agent keeps a poll waiting, so the stacks of those requests are a large part of the
// control plane's memory. Waiting inside huma's handler takes a stack of 32 KiB. A poll is
// therefore only decoded there, and waits in runPoll after huma has returned, in 16 KiB.
// The runtime shrinks a stack to that size only if less than about 7 KiB of it is in use.

// A decodedPoll is the huma.Context of a poll while huma decodes it.
type decodedPoll struct {
	humaContext
	respond func(huma.Context) // nil if the request was rejected
}

type (
	humaContext    = huma.Context // an embedded Context would hide the method of that name
	decodedPollKey struct{}
)

func (p *decodedPoll) Unwrap() huma.Context { return p.humaContext }

// SetStatus ignores the status that huma sets for a handler that returns nothing.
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
	if next(p); p.respond != nil {
		p.respond(ctx)
	}
}

// handlePoll is like handleJSON for a long poll that every agent makes.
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

// respondToPoll calls wait, and then sends out or the error.
func (a *API) respondToPoll(hc huma.Context, out any, wait func(context.Context) error) {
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
	if r, is := out.(*api.LinkResponse); is && len(r.Shared) > 0 {
		_ = writeLinkResponse(hc.BodyWriter(), *r) // the client may have disconnected
		return
	}
	_ = a.huma.Marshal(hc.BodyWriter(), "application/json", out) // the client may have disconnected
}
