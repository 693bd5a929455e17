package httpapi

import (
	"cmp"
	"context"
	"net/http"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"muster.internal/api"
)

// RequestStats describes a finished request. No field contains text from the caller.
type RequestStats struct {
	Route  string // method and path pattern, such as "GET /v1/nodes/{id}", or "unmatched"
	Status int
	Took   time.Duration
	// OpenEnded is set for long polls, streams and uploads, whose duration says nothing
	// about the server's speed.
	OpenEnded bool
}

func bindMetrics(a *API, o *api.Operation) {
	handleStream(a, o, func(context.Context, Session, *noInput) (func(huma.Context), error) {
		if a.metrics == nil {
			return nil, api.Problemf(api.CodeNotFound, "this server has no metrics")
		}
		return func(ctx huma.Context) {
			r, w := humago.Unwrap(ctx)
			a.metrics.ServeHTTP(w, r)
		}, nil
	})
}

// observeRequest reports a request to Options.OnRequest. pattern is empty if no route
// matched.
func (a *API) observeRequest(pattern string, status int, took time.Duration) {
	if a.onRequest != nil {
		r, routed := a.routes[pattern]
		a.onRequest(RequestStats{
			Route:     cmp.Or(pattern, "unmatched"),
			Status:    cmp.Or(status, http.StatusOK),
			Took:      took,
			OpenEnded: routed && r.isOpenEnded(),
		})
	}
}
