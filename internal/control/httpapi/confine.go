package httpapi

import (
	"context"
	"errors"

	"muster.internal/api"
)

// A ConfineFunc admits the request of an operator who is limited by a selector, or returns the error to
// respond with. input points to the decoded request. The request must run in the returned context.
type ConfineFunc func(ctx context.Context, selector string, o *api.Operation, input any) (context.Context, Filter, error)

// A Filter replaces *response by a copy with only what a limited operator may see. It fails if nothing
// is left, or if the operator's nodes have changed during a read. A nil response only checks the latter.
type Filter func(response any) error

type filterKey struct{}

// filterOf returns the filter of a request, which does nothing unless the caller is limited.
func filterOf(ctx context.Context) Filter {
	if filter, limited := ctx.Value(filterKey{}).(Filter); limited {
		return filter
	}
	return func(any) error { return nil }
}

// handleConfined calls the handler of any route for a limited operator. A stream responds after that has
// returned, so sseWriter applies its filter.
func handleConfined[I, O any](
	ctx context.Context, a *API, r *route, selector string, in *I, handle func(context.Context, *I) (*O, error),
) (*O, error) {
	if a.confine == nil || r.streams && r.Produces != api.SSEMediaType {
		return nil, a.toProblem(ctx, api.Problemf(api.CodeForbidden, "an operator with a selector may not do this"))
	}
	confined, filter, err := a.confine(ctx, selector, r.Operation, in)
	if err != nil {
		return nil, a.toProblem(ctx, err)
	}
	out, err := handle(context.WithValue(confined, filterKey{}, filter), in)
	if r.streams && err == nil {
		return out, nil
	}
	if p, failed := errors.AsType[*Problem](err); failed {
		return nil, (*Problem)(filterProblem(filter, (*api.Problem)(p)))
	}
	if err != nil || out == nil {
		return nil, err
	}
	if err := filter(out); err != nil {
		return nil, a.toProblem(ctx, err)
	}
	return out, nil
}

// filterProblem returns p as the caller may see it.
func filterProblem(filter Filter, p *api.Problem) *api.Problem {
	shown := *p
	if filter(&shown) != nil {
		return api.Problemf(p.Code, "the request failed, and its error cannot be shown; repeat it")
	}
	return &shown
}
