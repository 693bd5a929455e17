package httpapi

import (
	"context"
	"errors"

	"muster.internal/api"
)

// A ConfineFunc checks the request of an operator whose access is limited to the nodes that match a
// selector. The argument input points to the decoded request. If the request is allowed, it must run in the
// returned context, and its response must pass through the returned Filter.
type ConfineFunc func(ctx context.Context, selector string, o *api.Operation, input any) (context.Context, Filter, error)

// A Filter replaces *response by a copy without the parts that an operator who is limited to certain nodes
// may not see. It fails if nothing is left. For a request that only reads, it also fails if the set of
// nodes that the operator may see has changed during the request. With a nil response, it makes only
// this last check.
type Filter func(response any) error

type filterKey struct{}

// filterOf returns the Filter of a request. For a caller without a selector, the Filter does nothing.
func filterOf(ctx context.Context) Filter {
	if filter, limited := ctx.Value(filterKey{}).(Filter); limited {
		return filter
	}
	return func(any) error { return nil }
}

// handleConfined calls a route's handler for an operator who is limited to the nodes that match a selector,
// and filters the response. A stream is written only after the handler has returned, so sseWriter filters
// its events instead.
// Streams other than server-sent events cannot be filtered, and are refused.
func handleConfined[I, O any](
	ctx context.Context,
	a *API,
	r *route,
	selector string,
	in *I,
	handle func(context.Context, *I) (*O, error),
) (*O, error) {
	if a.confine == nil || (r.streams && r.Produces != api.SSEMediaType) {
		return nil, a.toProblem(ctx, api.Problemf(api.CodeForbidden, "an operator with a selector may not do this"))
	}
	confined, filter, err := a.confine(ctx, selector, r.Operation, in)
	if err != nil {
		return nil, a.toProblem(ctx, err)
	}
	out, err := handle(context.WithValue(confined, filterKey{}, filter), in)
	if p, failed := errors.AsType[*Problem](err); failed {
		return nil, (*Problem)(filterProblem(filter, (*api.Problem)(p)))
	}
	if err != nil {
		return nil, err
	}
	if r.streams || out == nil {
		return out, nil // there is no response body to filter here
	}
	if err := filter(out); err != nil {
		return nil, a.toProblem(ctx, err)
	}
	return out, nil
}

// filterProblem returns a copy of p with only what the caller may see. If the filter fails, it returns a
// generic problem with the same code.
func filterProblem(filter Filter, p *api.Problem) *api.Problem {
	shown := *p
	if filter(&shown) != nil {
		return api.Problemf(p.Code, "the request failed, and its error cannot be shown; repeat it")
	}
	return &shown
}
