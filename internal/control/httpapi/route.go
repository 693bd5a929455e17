package httpapi

import (
	"cmp"
	"context"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
	bounds "muster.internal/internal/domain/admission"
	"muster.internal/internal/sys/safego"
)

// A route is an operation that is being served.
type route struct {
	*api.Operation
	limits  api.Limits   // with the defaults filled in
	streams bool         // set by handleStream
	input   reflect.Type // the struct with the request's parameters and its Body; set by register
}

func newRoute(o *api.Operation) *route {
	r := &route{Operation: o, limits: o.Limits}
	r.limits.Body = cmp.Or(o.Limits.Body, api.DefaultBodyLimit)
	r.limits.Values = cmp.Or(o.Limits.Values, api.DefaultValueLimit)
	return r
}

const routeKey = "route"

func routeOf(ctx huma.Context) *route { return ctx.Operation().Metadata[routeKey].(*route) }

// isOpenEnded reports whether the route is a stream, a long poll or an upload. The duration of such a
// request says nothing about the server's speed.
func (r *route) isOpenEnded() bool { return r.streams || r.LongPoll || r.Consumes != "" }

// humaOperation describes the route to huma, for serving it and for the OpenAPI document.
func (r *route) humaOperation() huma.Operation {
	firstSegment, _, _ := strings.Cut(strings.TrimPrefix(r.Path(), "/v1/"), "/")
	h := huma.Operation{
		Method:          r.Method(),
		Path:            r.Path(),
		OperationID:     r.ID,
		Summary:         r.Summary,
		Tags:            []string{firstSegment},
		DefaultStatus:   r.Status,
		MaxBodyBytes:    r.limits.Body + 1, // huma rejects a body that reaches its limit, so add one
		BodyReadTimeout: ratelimit.BodyTimeout,
		Metadata:        map[string]any{routeKey: r},
		Extensions:      map[string]any{"x-muster-actions": r.Actions},

		SkipValidateBody: r.Lenient,
	}
	if r.Consumes == "" && r.isMetered() {
		// Turn off huma's size limit, because meteredBody enforces it. huma would otherwise wrap the body in a
		// reader that hides meteredBody.WriteTo.
		h.MaxBodyBytes = -1
	}
	if !r.Permits(api.Caller{}) {
		h.Security = []map[string][]string{{"bearer": {}}}
	}
	if r.DryRun {
		documentDryRun(&h)
	}
	if r.AcceptsReason() {
		documentReason(&h)
	}
	if r.deduplicates() {
		documentIdempotencyKey(&h)
	}
	if r.Consumes != "" {
		h.RequestBody = &huma.RequestBody{
			Required: true,
			Content: map[string]*huma.MediaType{
				r.Consumes: {Schema: &huma.Schema{Type: "string", Format: "binary"}},
			},
		}
	}
	return h
}

// register registers a route with huma. The struct tags of the input type I declare the route's parameters.
// A request from a node or a booter is admitted before it reaches handle.
func register[I, O any](a *API, r *route, handle func(context.Context, *I) (*O, error)) {
	a.routes[r.Route] = r
	r.input = reflect.TypeFor[I]()
	prepare := a.inputPreparer(r)
	operation := r.humaOperation()
	if r.OptionalBody {
		// huma.Register fills in the RequestBody and marks it as required, which is undone afterwards.
		operation.RequestBody = new(huma.RequestBody)
		defer func() { operation.RequestBody.Required = false }()
	}
	huma.Register(a.huma, operation, func(ctx context.Context, in *I) (*O, error) {
		if err := a.authorizeAgain(ctx, r); err != nil {
			return nil, (*Problem)(notStarted(a.toProblem(ctx, err)))
		}
		if err := prepare(ctx, reflect.ValueOf(in).Elem()); err != nil {
			return nil, err
		}
		if s, _ := ctx.Value(savedCredentialsKey{}).(*savedCredentials); s != nil && s.selector != "" {
			// The caller is an operator who is limited to the nodes that match the selector.
			return handleConfined(ctx, a, r, s.selector, in, handle)
		}
		return handle(ctx, in)
	})
}

// inputPreparer returns the function that runs on each decoded input of the route, before its handler. That
// function converts durations from seconds, bounds every string and list, and has a node's or booter's
// message admitted.
func (a *API) inputPreparer(r *route) func(context.Context, reflect.Value) error {
	durations := slices.DeleteFunc(reflect.VisibleFields(r.input), func(f reflect.StructField) bool {
		return f.Type != reflect.TypeFor[time.Duration]()
	})
	body, _ := r.input.FieldByName("Body")
	hasMessage := r.hasMessage()
	return func(ctx context.Context, in reflect.Value) error {
		// Clients send durations in seconds, and huma has stored each number as if it were nanoseconds.
		for _, f := range durations {
			d := in.FieldByIndex(f.Index)
			d.SetInt(d.Int() * int64(time.Second))
		}
		if !hasMessage {
			if err := bounds.Check(in.Addr().Interface()); err != nil {
				return a.toProblem(ctx, err)
			}
		}
		if r.isForBooters() {
			return a.admitBooterRequest(ctx, in)
		}
		if hasMessage {
			return a.admitMessage(ctx, in.FieldByIndex(body.Index).Addr().Interface())
		}
		return nil
	}
}

// Inputs and outputs that routes share.
type (
	noInput      struct{}
	body[T any]  struct{ Body T }
	reply[T any] struct{ Body T }
)

// A list is the response of an operation that returns all its items at once. Lists that
// grow with the fleet or with time return an api.Page instead.
type list[T any] struct {
	Items []T `json:"items" nullable:"false"`
}

func newList[T any](items []T, err error) (list[T], error) {
	if items == nil {
		items = []T{}
	}
	return list[T]{Items: items}, err
}

// newPage returns its arguments, but makes the items of an empty page encode as [] instead of null.
func newPage[T any](page api.Page[T], err error) (api.Page[T], error) {
	if page.Items == nil {
		page.Items = []T{}
	}
	return page, err
}

// handleJSON registers an operation that responds with a JSON body.
func handleJSON[I, O any](a *API, o *api.Operation, f func(context.Context, Session, *I) (O, error)) {
	register(a, newRoute(o), func(ctx context.Context, in *I) (*reply[O], error) {
		if o.LongPoll {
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

// handleNoContent registers an operation whose response has no body.
func handleNoContent[I any](a *API, o *api.Operation, f func(context.Context, Session, *I) error) {
	register(a, newRoute(o), func(ctx context.Context, in *I) (*struct{}, error) {
		reclaimBody(ctx)
		return nil, a.responseError(ctx, f(ctx, sessionOf(ctx), in))
	})
}

// handleStream registers an operation that writes its own response.
func handleStream[I any](a *API, o *api.Operation, f func(context.Context, Session, *I) (func(huma.Context), error)) {
	r := newRoute(o)
	r.streams = true
	register(a, r, func(ctx context.Context, in *I) (*huma.StreamResponse, error) {
		write, err := f(ctx, sessionOf(ctx), in)
		if err != nil {
			return nil, a.toProblem(ctx, err)
		}
		// Write the stream with ctx instead of huma's own context. Only ctx carries the restriction of an
		// operator who is limited to some nodes.
		return &huma.StreamResponse{Body: func(hc huma.Context) { write(huma.WithContext(hc, ctx)) }}, nil
	})
}

// untilDrained returns a context that is also canceled by Drain.
func (a *API) untilDrained(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := safego.OnDone(a.drain, cancel)
	return ctx, func() { stop(); cancel() }
}
