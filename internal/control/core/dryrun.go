package core

import (
	"context"

	"muster.internal/internal/domain/planner"
)

type assumeKey struct{}

// Assume tells a dry run what the request would do to workloads. Every operation that can stop, move or
// end one calls it, before its transaction if it can. It does nothing unless the caller wants the impact.
func Assume(ctx context.Context, w planner.WhatIf) {
	if collect, wanted := ctx.Value(assumeKey{}).(func(planner.WhatIf)); wanted {
		collect(w)
	}
}

// WithAssumptions returns a context in which Assume calls collect.
func WithAssumptions(ctx context.Context, collect func(planner.WhatIf)) context.Context {
	return context.WithValue(ctx, assumeKey{}, collect)
}
