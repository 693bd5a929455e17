package httpapi

import (
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// reasonParam is the query parameter that says why a change is made.
const reasonParam = "reason"

func documentReason(h *huma.Operation) {
	h.Parameters = append(h.Parameters, &huma.Param{
		Name:        reasonParam,
		In:          "query",
		Schema:      &huma.Schema{Type: huma.TypeString, MaxLength: new(api.MaxReasonBytes)},
		Description: "One line for the audit log. A reason in the body takes precedence.",
	})
}

// extractParam removes a query parameter from r, and returns its value. It is for the parameters that the
// operations' input types do not declare, which huma would reject. r gets a modified copy of its URL.
func extractParam(r *http.Request, name string) (value string, found bool) {
	if r.URL.RawQuery == "" {
		return "", false
	}
	query := r.URL.Query()
	if !query.Has(name) {
		return "", false
	}
	value = query.Get(name)
	query.Del(name)
	u := *r.URL
	u.RawQuery = query.Encode()
	r.URL = &u
	return value, true
}

// applyReason is middleware that validates the query parameter "reason" of an authorized request, and
// adds its value to the request's context for the audit log.
func (a *API) applyReason(ctx huma.Context, next func(huma.Context)) {
	q, _ := ctx.Context().Value(requestInfoKey{}).(*requestInfo)
	switch {
	case q == nil || q.reason == "":
		next(ctx)
	case !routeOf(ctx).AcceptsReason():
		a.rejectRequest(ctx, api.Invalid(reasonParam, "is not supported by this operation"))
	case len(q.reason) > api.MaxReasonBytes || !api.Printable(q.reason):
		a.rejectRequest(ctx, api.Invalid(reasonParam, "must be one line of at most %d bytes", api.MaxReasonBytes))
	default:
		next(huma.WithContext(ctx, api.WithReason(ctx.Context(), q.reason)))
	}
}
