package core

import (
	"context"

	"muster.internal/internal/domain/planner"
)

type assumeKey struct{}

// Assume records what a request would change, so that a dry run can preview its impact on workloads.
// Every operation that can stop, move or remove a workload calls Assume, if possible before the
// operation begins its transaction. Assume does nothing unless ctx comes from WithAssumptions.
func Assume(ctx context.Context, w planner.WhatIf) {
	if collect, wanted := ctx.Value(assumeKey{}).(func(planner.WhatIf)); wanted {
		collect(w)
	}
}

// WithAssumptions returns a context in which Assume calls collect.
func WithAssumptions(ctx context.Context, collect func(planner.WhatIf)) context.Context {
	return context.WithValue(ctx, assumeKey{}, collect)
}
