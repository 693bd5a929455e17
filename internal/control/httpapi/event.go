package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// streamWriteTimeout is how long a client of an event stream may read nothing before it is disconnected.
const streamWriteTimeout = 20 * time.Second

type eventsQuery struct {
	After       int64  `query:"after" minimum:"-1" default:"-1" doc:"Return events with a higher ID; by default, only future events"`
	Last        int    `query:"last" minimum:"0" maximum:"1000" doc:"Without after: replay this many past changes first"`
	Subject     string `query:"subject" maxLength:"256" doc:"Filter by subject or its name, such as node/ID or web1"`
	Kind        string `query:"kind" maxLength:"128" doc:"Event kind or a prefix of one, such as registration or registration.progress"`
	LastEventID string `header:"Last-Event-ID" maxLength:"32" doc:"Overrides after; sent by browsers when they reconnect"`
}

func bindEvents(a *API, o *api.Operation) {
	handleStream(a, o, a.handleEvents)
}

// handleEvents validates the query and streams events until the client disconnects.
func (a *API) handleEvents(ctx context.Context, s Session, in *eventsQuery) (func(huma.Context), error) {
	q := api.EventQuery{After: in.After, Last: in.Last, Subject: in.Subject, Kind: in.Kind}
	if in.LastEventID != "" {
		invalid := api.Invalid("Last-Event-ID", "is not an event ID")
		if _, err := fmt.Sscan(in.LastEventID, &q.After); err != nil {
			return nil, invalid
		}
		if q.After < 0 {
			return nil, invalid
		}
	}
	// Take one of the limited slots for event streams. It is released when the stream ends.
	class := classOf(requestInfoOf(ctx).caller)
	if !a.admission.streams.Take(class, 1) {
		return nil, busyProblem("too many concurrent event streams (the limit is %d for %s, on each musterd replica)",
			ratelimit.MaxEventStreams, class)
	}
	return func(ctx huma.Context) {
		defer a.admission.streams.Return(class, 1)
		a.streamEvents(ctx, s, q)
	}, nil
}

// An sseWriter writes server-sent events. It delays the headers until the first event,
// so that an early error can still be an ordinary problem response.
type sseWriter struct {
	w       http.ResponseWriter
	ctl     *http.ResponseController
	filter  Filter
	started bool
	failed  bool // a write failed
}

// write sends a part of the stream. If the client is an operator whose access is limited by a selector,
// and the set of matching nodes has changed since the stream began, it fails instead.
func (o *sseWriter) write(format string, args ...any) error {
	if err := o.filter(nil); err != nil { // with nil, the filter checks only for that change
		return err
	}
	return o.send(format, args...)
}

// send writes a part of the stream and flushes it. Unlike write, it does not check whether the set of
// nodes that the client may see has changed.
func (o *sseWriter) send(format string, args ...any) error {
	if !o.started {
		o.started = true
		h := o.w.Header()
		h.Set("Content-Type", api.SSEMediaType)
		h.Set("X-Accel-Buffering", "no")
		o.w.WriteHeader(http.StatusOK)
	}
	o.ctl.SetWriteDeadline(time.Now().Add(streamWriteTimeout))
	_, err := fmt.Fprintf(o.w, format, args...)
	if err == nil {
		err = o.ctl.Flush()
	}
	o.failed = err != nil
	return err
}

func (o *sseWriter) writeEvent(e api.FeedEvent) error {
	err := o.filter(&e)
	if api.IsCode(err, api.CodeNotFound) {
		return nil // the event is about a node that the caller may not see
	}
	if err != nil {
		return err
	}
	data, err := json.Marshal(e)
	switch {
	case err != nil:
		return err
	case e.ID == 0:
		return o.write("event: %s\ndata: %s\n\n", e.Kind, data)
	}
	return o.write("id: %d\nevent: %s\ndata: %s\n\n", e.ID, e.Kind, data)
}

func (a *API) streamEvents(hc huma.Context, s Session, q api.EventQuery) {
	a.serveSSE(hc, "reconnect and resume after the last event", func(ctx context.Context, o *sseWriter) error {
		return s.Events(ctx, q, func(e api.FeedEvent) error {
			if e.Kind != "" {
				return o.writeEvent(e)
			}
			// An event without a kind only says how far the change feed has been read. In server-sent events,
			// an ID without data advances the client's position without dispatching an event.
			return o.write(": checkpoint\nid: %d\n\n", e.ID)
		})
	})
}

// serveSSE responds with a stream of server-sent events, which the function produce writes. That
// function's context is canceled at shutdown, or when the caller's credentials are revoked. An error is
// sent as the event "end", or as an ordinary problem if the stream has not begun.
//
// retryAdvice tells the client what to do after a shutdown.
func (a *API) serveSSE(hc huma.Context, retryAdvice string, produce func(context.Context, *sseWriter) error) {
	r, w := humago.Unwrap(hc)
	ctx, end := a.untilDrained(hc.Context())
	defer end()
	ctx, end = a.whileTrusted(ctx)
	defer end()
	o := &sseWriter{w: w, ctl: http.NewResponseController(w), filter: filterOf(ctx)}
	err := produce(ctx, o)
	if revoked := revocationCause(ctx); revoked != nil {
		err = revoked
	}
	var p *api.Problem
	switch {
	case r.Context().Err() != nil:
		return // the client disconnected
	case o.failed:
		return // the client stopped reading
	case a.drain.Err() != nil:
		p = api.Problemf(api.CodeUnavailable, "the control plane is shutting down; %s", retryAdvice)
	case err == nil:
		return
	case !errors.As(err, &p):
		p = (*api.Problem)(a.toProblem(r.Context(), err))
	}
	p = filterProblem(o.filter, p)
	if !o.started {
		a.rejectRequest(hc, p)
		return
	}
	if data, err := json.Marshal(p); err == nil {
		o.send("event: end\ndata: %s\n\n", data)
	}
}
