package httpapi

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// Every agent keeps a poll waiting on the goroutine of its connection, so the stacks of those goroutines are
// a large part of the control plane's memory. Decoding a request or querying the database grows a stack to
// 32 KiB, and the runtime is slow to shrink it again. So all such work runs in short-lived goroutines (see
// serveStep), and the connection's goroutine only waits. That takes 8 KiB, provided that the frames from
// net/http down to LongPoll.Wait stay below 3 KiB.

// A Poller admits the poll of one agent, and divides LinkNext into steps.
type Poller interface {
	Admitter
	NewLongPoll(p api.LinkPoll) LongPoll
}

// A LongPoll is one call of LinkNext. Call Advance and Wait in turn until Advance is done, and then End.
type LongPoll interface {
	// Advance does the work that is due. If done is true, a and err are the result of LinkNext.
	Advance(ctx context.Context) (a api.LinkResponse, done bool, err error)
	// Wait blocks until there is a reason to call Advance again.
	Wait(ctx context.Context)
	// End frees what the poll holds. It may be called again.
	End()
}

// An openPoll is a LongPoll with the request that it answers.
type openPoll struct {
	LongPoll
	request huma.Context
	ctx     context.Context // also ends at a shutdown, or when the caller's credentials expire or are revoked
	stop    func()          // frees ctx
	waits   bool            // the last step has ended normally, without a response
}

// A decodedPoll wraps the huma.Context of an agent's long poll while huma, the HTTP framework, decodes
// the request. It carries the poll out of huma's handler to runPoll.
type decodedPoll struct {
	humaContext
	poll LongPoll // nil if huma rejected the request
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
	if p.poll == nil {
		p.humaContext.SetStatus(status)
	}
}

// bindLinkNext registers a handler that only leaves the poll in the decodedPoll.
func bindLinkNext(a *API, o *api.Operation) {
	register(a, newRoute(o), func(ctx context.Context, in *body[api.LinkPoll]) (*reply[api.LinkResponse], error) {
		ctx.Value(decodedPollKey{}).(*decodedPoll).poll = requestInfoOf(ctx).poller.NewLongPoll(in.Body)
		return nil, nil
	})
}

// runPoll is the middleware that takes the first step of an agent's long poll. It leaves the poll in the
// requestInfo, so that ServeHTTP takes the other steps.
func (a *API) runPoll(hc huma.Context, next func(huma.Context)) {
	if routeOf(hc).Operation != api.OpLinkNext {
		next(hc)
		return
	}
	decoded := new(decodedPoll)
	decoded.humaContext = huma.WithValue(hc, decodedPollKey{}, decoded)
	next(decoded)
	if decoded.poll == nil {
		return
	}
	ctx, stopDrain := a.untilDrained(hc.Context())
	ctx, stopTrust := a.whileTrusted(ctx)
	q := requestInfoOf(ctx)
	q.poller = nil // frees its memory while the poll waits
	q.poll = &openPoll{LongPoll: decoded.poll, request: hc, ctx: ctx, stop: func() { stopTrust(); stopDrain() }}
	a.advancePoll(q.poll)
}

// awaitPoll takes the remaining steps of a poll, and ends it.
func (a *API) awaitPoll(out *statusRecorder, r *http.Request, p *openPoll) {
	defer p.stop()
	defer p.End()
	for p.waits {
		p.waits = false
		p.Wait(p.ctx)
		a.serveStep(out, r, func() { a.advancePoll(p) })
	}
}

// advancePoll takes one step of a poll. If that is the last, it sends the response or the error.
func (a *API) advancePoll(p *openPoll) {
	response, done, err := p.Advance(p.ctx)
	if !done {
		p.waits = true
		return
	}
	p.End()
	hc := p.request
	if revoked := revocationCause(p.ctx); revoked != nil {
		problem := api.Problem(*a.toProblem(p.ctx, revoked)) // a copy, because other requests may share the error
		problem.State = api.RevokedDuringPoll
		a.rejectRequest(hc, &problem)
		return
	}
	if err != nil {
		a.rejectRequest(hc, (*api.Problem)(a.toProblem(p.ctx, err)))
		return
	}
	_ = a.sendLinkResponse(hc, response) // the client may have disconnected
}
