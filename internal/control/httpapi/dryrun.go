package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// dryRunParam is the query parameter that requests a dry run. It is not a header,
// because a server that ignored an unknown header would make the change.
const dryRunParam = "dry_run"

// documentDryRun adds the dry_run parameter to an operation.
func documentDryRun(h *huma.Operation) {
	h.Parameters = append(h.Parameters, &huma.Param{
		Name:   dryRunParam,
		In:     "query",
		Schema: &huma.Schema{Type: huma.TypeBoolean},
		Description: "Validate the change without making it. The response is 204, or the error that the real request would get. " +
			"POST /v1/dry-runs also returns the impact.",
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

// responseError converts a handler's error to the error that tells huma how to respond. A dry run that
// has passed becomes dryRunPassed. It returns nil if huma is to send the operation's normal response.
func (a *API) responseError(ctx context.Context, err error) error {
	isDryRun := api.IsDryRun(ctx)
	switch {
	case isDryRun && errors.Is(err, api.ErrDryRun):
		return dryRunPassed{api.ErrDryRun}
	case err != nil:
		return a.toProblem(ctx, err)
	case isDryRun:
		// A handler that has nothing to write returns no error, even in a dry run.
		return dryRunPassed{api.ErrDryRun}
	}
	return nil
}

// Rehearse serves the given request as a dry run. That inner request arrived in the body of an outer
// request, to which ctx belongs, and is served with the outer request's credentials. It goes through the
// same permission checks and limits as if it had been sent by itself. Rehearse returns nil, or the problem
// with which the inner request would be refused.
func Rehearse(ctx context.Context, request api.Request) error {
	outer, _ := ctx.Value(requestInfoKey{}).(*requestInfo)
	saved, _ := ctx.Value(savedCredentialsKey{}).(*savedCredentials)
	if outer == nil || saved == nil {
		return api.Problemf(api.CodeUnauthenticated, "a dry run needs an operator's token or an API key")
	}
	q := &requestInfo{api: outer.api, dryRun: true, isRehearsal: true}
	defer q.ticket.finish(0)
	ctx = context.WithValue(ctx, requestInfoKey{}, q)
	r, err := http.NewRequestWithContext(ctx, request.Method, request.Path, bytes.NewReader(request.Body))
	if err != nil {
		return api.Invalid("requests", "%.8q and %.80q are not a method and a path", request.Method, request.Path)
	}
	if p := validateURL(r); p != nil {
		return p
	}
	_, pattern := q.api.mux.Handler(r)
	if route := q.api.routes[pattern]; route == nil || !route.DryRun || !strings.HasPrefix(request.Path, "/v1/") {
		return api.Invalid("requests", "%s %s is not an operation that supports a dry run", r.Method, redactedPath(r))
	}

	q.reason, _ = extractParam(r, reasonParam)
	r.RemoteAddr = saved.source
	r.Header.Set("Authorization", "Bearer "+saved.credentials.Bearer)
	r.Header.Set("Content-Type", "application/json")
	var response bytes.Buffer
	out := &statusRecorder{ResponseWriter: bufferedWriter{discardWriter{http.Header{}}, &response}}
	q.api.mux.ServeHTTP(out, r)
	q.api.observeRefusal(r, q, pattern)
	if out.status == http.StatusNoContent {
		return nil
	}
	p := new(api.Problem)
	if err := json.Unmarshal(response.Bytes(), p); err != nil {
		return err
	}
	return p
}

// A bufferedWriter keeps the body of a response.
type bufferedWriter struct {
	discardWriter
	body *bytes.Buffer
}

func (w bufferedWriter) Write(b []byte) (int, error) { return w.body.Write(b) }
