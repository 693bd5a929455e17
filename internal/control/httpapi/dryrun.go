package httpapi

import (
	"context"
	"errors"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// dryRunParam is the query parameter that requests a dry run. It is not a header,
// because a server that ignored an unknown header would make the change.
const dryRunParam = "dry_run"

// documentDryRun adds the dry_run parameter to an operation.
func documentDryRun(h *huma.Operation) {
	h.Parameters = append(h.Parameters, &huma.Param{
		Name: dryRunParam, In: "query", Schema: &huma.Schema{Type: huma.TypeBoolean},
		Description: "Validate the change without making it. The response is 204, or the error that the real request would get.",
	})
}

// extractDryRun removes the dry_run parameter from r, and returns its value.
func extractDryRun(r *http.Request) (bool, *api.Problem) {
	value, found := extractParam(r, dryRunParam)
	if found && value != "true" && value != "false" {
		return false, api.Invalid(dryRunParam, "must be true or false")
	}
	return value == "true", nil
}

// applyDryRun marks the context of an authorized request as a dry run, if it is one.
func (a *API) applyDryRun(ctx huma.Context, next func(huma.Context)) {
	q, _ := ctx.Context().Value(requestInfoKey{}).(*requestInfo)
	switch {
	case q == nil || !q.dryRun:
		next(ctx)
	case !routeOf(ctx).DryRun:
		a.rejectRequest(ctx, api.Invalid(dryRunParam, "is not supported by this operation; nothing was changed"))
	default:
		next(huma.WithContext(ctx, api.WithDryRun(ctx.Context())))
	}
}

// dryRunPassed makes huma respond with 204, whatever the operation's response type.
type dryRunPassed struct{ error }

func (dryRunPassed) GetStatus() int { return http.StatusNoContent }

// responseError returns the error that selects the response to a handler's result, or
// nil for the operation's normal response.
func (a *API) responseError(ctx context.Context, err error) error {
	switch {
	case api.IsDryRun(ctx) && (err == nil || errors.Is(err, api.ErrDryRun)): // nil if there was nothing to write
		return dryRunPassed{api.ErrDryRun}
	case err != nil:
		return a.toProblem(ctx, err)
	}
	return nil
}
