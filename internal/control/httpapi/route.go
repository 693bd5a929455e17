package httpapi

import (
	"context"
	"net/http"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// An op describes one API operation.
type op struct {
	method, path string
	id, summary  string
	actions      []api.Action
	limit        int64 // body limit of an operator's route in bytes; 0 means bodyLimit. See also limitsByRoute.
	long         bool  // the operation is a long poll
	lenient      bool  // skip schema validation, so that newer agents can send unknown fields
	status       int   // success status; 0 means 200, or 204 without a body
	body         string
	streams      bool   // set by handleStream
	produces     string // media type of a response that handleStream writes
	// dryRun accepts the dry_run parameter. The operation must make its change in one
	// transaction and have no other effect until that has committed.
	dryRun bool
}

func anyOf(actions ...api.Action) []api.Action { return actions }

const (
	actionsKey = "x-muster-actions"
	longKey    = "long"
)

func (o op) humaOperation() huma.Operation {
	limits := o.limits()
	h := huma.Operation{
		Method: o.method, Path: o.path, OperationID: o.id, Summary: o.summary,
		Tags:            []string{strings.SplitN(strings.TrimPrefix(o.path, "/v1/"), "/", 2)[0]},
		DefaultStatus:   o.status,
		MaxBodyBytes:    limits.body + 1, // huma rejects a body of exactly this size
		BodyReadTimeout: ratelimit.BodyTimeout,
		Metadata:        map[string]any{actionsKey: o.actions, limitsKey: &limits, longKey: o.long, dryRunParam: o.dryRun},
		Extensions:      map[string]any{actionsKey: o.actions},

		SkipValidateBody: o.lenient,
	}
	if o.body == "" && limits.isMetered() {
		h.MaxBodyBytes = -1 // a limit of huma's would hide meteredBody.WriteTo
	}
	if !mayAny(api.Caller{}, o.actions) {
		h.Security = []map[string][]string{{"bearer": {}}}
	}
	if o.dryRun {
		documentDryRun(&h)
	}
	if o.acceptsIdempotencyKey() {
		documentIdempotencyKey(&h)
	}
	if o.body != "" {
		h.RequestBody = &huma.RequestBody{Required: true, Content: map[string]*huma.MediaType{
			o.body: {Schema: &huma.Schema{Type: "string", Format: "binary"}},
		}}
	}
	return h
}

// addRoute records an operation for Routes and for metrics.
func (a *API) addRoute(o op, streams bool) {
	a.routes = append(a.routes, Route{o.method, o.path, o.actions})
	a.operations[o.method+" "+o.path] = o
	a.openEnded[o.method+" "+o.path] = streams || o.long || o.body != ""
}

type reply[O any] struct{ Body O }

// handleJSON registers an operation that responds with a JSON body.
func handleJSON[I, O any](a *API, o op, f func(ctx context.Context, s Session, in *I) (O, error)) {
	a.addRoute(o, false)
	register(a, o.humaOperation(), func(ctx context.Context, in *I) (*reply[O], error) {
		if o.long {
			var end context.CancelFunc
			ctx, end = a.untilDrained(ctx)
			defer end()
			ctx, end = a.whileTrusted(ctx)
			defer end()
		}
		reclaimBody(ctx)
		out, err := f(ctx, sessionOf(ctx), in)
		if revoked := revocationCause(ctx); revoked != nil {
			return nil, a.toProblem(ctx, revoked)
		}
		if err := a.responseError(ctx, err); err != nil {
			return nil, err
		}
		return &reply[O]{out}, nil
	})
}

// handleList registers an operation that returns one page of a list. The tags of the filter
// F declare its parameters.
func handleList[F, T any](a *API, o op, list func(Session, context.Context, F) (api.Page[T], error)) {
	handleJSON(a, o, func(ctx context.Context, s Session, filter *F) (api.Page[T], error) {
		page, err := list(s, ctx, *filter)
		if page.Items == nil {
			page.Items = []T{}
		}
		return page, err
	})
}

// handleNoContent registers an operation whose response has no body.
func handleNoContent[I any](a *API, o op, f func(ctx context.Context, s Session, in *I) error) {
	a.addRoute(o, false)
	register(a, o.humaOperation(), func(ctx context.Context, in *I) (*struct{}, error) {
		reclaimBody(ctx)
		return nil, a.responseError(ctx, f(ctx, sessionOf(ctx), in))
	})
}

// handleStream registers an operation that writes its own response.
func handleStream[I any](a *API, o op, f func(ctx context.Context, s Session, in *I) (func(huma.Context), error)) {
	o.streams = true
	a.addRoute(o, true)
	register(a, o.humaOperation(), func(ctx context.Context, in *I) (*huma.StreamResponse, error) {
		write, err := f(ctx, sessionOf(ctx), in)
		if err != nil {
			return nil, a.toProblem(ctx, err)
		}
		return &huma.StreamResponse{Body: write}, nil
	})
}

// untilDrained returns a context that is also canceled by Drain.
func (a *API) untilDrained(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(a.drain, cancel)
	return ctx, func() { stop(); cancel() }
}

const (
	get    = http.MethodGet
	head   = http.MethodHead
	post   = http.MethodPost
	put    = http.MethodPut
	patch  = http.MethodPatch
	remove = http.MethodDelete
)
