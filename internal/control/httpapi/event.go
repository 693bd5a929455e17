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
)

// Of event streams.
const (
	streamsAtOnce = 256              // in this process
	streamWrite   = 20 * time.Second // after which a reader that takes nothing is gone
)

type eventsQuery struct {
	After       int64  `query:"after" minimum:"-1" default:"-1" doc:"events above this one; absent: what is yet to come"`
	Last        int    `query:"last" minimum:"0" maximum:"1000" doc:"without after: look back over that many changes first"`
	Subject     string `query:"subject" maxLength:"256" doc:"e.g. registration/UUID"`
	Kind        string `query:"kind" maxLength:"128" doc:"a kind, or what it begins with: registration, registration.progress"`
	LastEventID string `header:"Last-Event-ID" maxLength:"32" doc:"as after, and before it: what a browser sends when it comes back"`
}

// registerEventRoutes registers the event stream.
func (a *API) registerEventRoutes() {
	stream(a, op{method: get, path: "/v1/events", id: "events", summary: "Follow changes (audit readers) and installs on their way (registration readers) as server-sent events",
		acts: may(api.ActAuditRead, api.ActRegistrationRead)}, a.events)
}

// events checks the question, and answers for as long as the reader stays.
func (a *API) events(_ context.Context, s Session, in *eventsQuery) (func(huma.Context), error) {
	q := api.EventQuery{After: in.After, Last: in.Last, Subject: in.Subject, Kind: in.Kind}
	if in.LastEventID != "" {
		if n, err := fmt.Sscan(in.LastEventID, &q.After); err != nil || n != 1 || q.After < 0 {
			return nil, api.Invalid("Last-Event-ID", "is not the number of an event")
		}
	}
	select {
	case a.streams <- struct{}{}:
	default:
		return nil, (*api.Problem)(unavailable(fmt.Sprintf("too many event streams at once (%d); come again", streamsAtOnce)))
	}
	return func(ctx huma.Context) {
		defer func() { <-a.streams }()
		a.follow(ctx, s, q)
	}, nil
}

// A wire writes server-sent events. Nothing is sent before there is something
// to say, so that a refusal can still be a plain problem.
type wire struct {
	w       http.ResponseWriter
	ctl     *http.ResponseController
	started bool
}

func (o *wire) write(format string, args ...any) error {
	if !o.started {
		o.started = true
		h := o.w.Header()
		h.Set("Content-Type", "text/event-stream")
		h.Set("X-Accel-Buffering", "no")
		o.w.WriteHeader(http.StatusOK)
	}
	o.ctl.SetWriteDeadline(time.Now().Add(streamWrite))
	if _, err := fmt.Fprintf(o.w, format, args...); err != nil {
		return err
	}
	return o.ctl.Flush()
}

func (o *wire) event(e api.FeedEvent) error {
	data, err := json.Marshal(e)
	switch {
	case err != nil:
		return err
	case e.ID == 0:
		return o.write("event: %s\ndata: %s\n\n", e.Kind, data)
	}
	return o.write("id: %d\nevent: %s\ndata: %s\n\n", e.ID, e.Kind, data)
}

func (a *API) follow(hc huma.Context, s Session, q api.EventQuery) {
	r, w := humago.Unwrap(hc)
	ctx, end := a.untilDrained(hc.Context())
	defer end()
	ctx, end = a.whileTrusted(ctx)
	defer end()
	o := &wire{w: w, ctl: http.NewResponseController(w)}
	err := s.Events(ctx, q, func(e api.FeedEvent) error {
		if e.Kind != "" {
			return o.event(e)
		}
		// An id without data moves the reader's place, and is no event.
		return o.write(": so far\nid: %d\n\n", e.ID)
	})
	if lost := distrusted(ctx); lost != nil {
		err = lost
	}
	var p *api.Problem
	switch {
	case r.Context().Err() != nil:
		return // the reader went away
	case a.drain.Err() != nil:
		p = api.Problemf(api.CodeUnavailable, "the control plane stops; come again after the last event")
	case !errors.As(err, &p):
		p = (*api.Problem)(a.problemOf(r.Context(), err))
	}
	if !o.started {
		a.refuse(hc, p)
		return
	}
	if data, err := json.Marshal(p); err == nil {
		o.write("event: end\ndata: %s\n\n", data)
	}
}
