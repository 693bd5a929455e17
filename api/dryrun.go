package api

import (
	"context"
	"errors"
)

// ErrDryRun is the result of a dry run that passed every check. Nothing was changed.
// It is an error so that no code acts on a change that was not made.
var ErrDryRun = errors.New("dry run")

type dryRunKey struct{}

// WithDryRun returns a context in which the control plane validates a change exactly
// as it would for real, then discards it. The call returns ErrDryRun, or the error with
// which the change would be refused. Operations that do not declare
// Operation.DryRun fail with CodeInvalid.
func WithDryRun(ctx context.Context) context.Context {
	return context.WithValue(ctx, dryRunKey{}, true)
}

// IsDryRun reports whether ctx derives from WithDryRun.
func IsDryRun(ctx context.Context) bool { return ctx.Value(dryRunKey{}) != nil }
