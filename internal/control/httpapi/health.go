package httpapi

import (
	"context"
	"errors"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

type healthResponse struct {
	Status string `json:"status"`
}

// registerHealthRoutes registers the health probes, the version and the OpenAPI document.
func (a *API) registerHealthRoutes() {
	handleJSON(a, op{method: get, path: "/healthz", id: "healthz", summary: "Check that the process is alive", actions: anyOf(api.ActHealth)},
		func(context.Context, Session, *noInput) (healthResponse, error) { return healthResponse{"ok"}, nil })
	handleJSON(a, op{method: get, path: "/readyz", id: "readyz", summary: "Check that the server can handle requests", actions: anyOf(api.ActHealth)},
		func(ctx context.Context, _ Session, _ *noInput) (healthResponse, error) {
			if a.drain.Err() != nil {
				return healthResponse{}, (*api.Problem)(unavailableProblem("muster is shutting down"))
			}
			if err := a.svc.Ready(ctx); err != nil {
				a.log.Warn("not ready", "error", err)
				if p := new(api.Problem); errors.As(err, &p) && p.Code == api.CodeUnavailable {
					return healthResponse{}, p // its message is safe to show
				}
				return healthResponse{}, (*api.Problem)(unavailableProblem("the database is unreachable"))
			}
			return healthResponse{"ok"}, nil
		})
	handleStream(a, op{method: get, path: "/openapi.json", id: "openapi", produces: "application/openapi+json", summary: "Get this OpenAPI document", actions: anyOf(api.ActHealth)},
		func(context.Context, Session, *noInput) (func(huma.Context), error) {
			return func(ctx huma.Context) {
				ctx.SetHeader("Content-Type", "application/openapi+json")
				ctx.SetStatus(http.StatusOK)
				_, _ = ctx.BodyWriter().Write(a.spec())
			}, nil
		})
	handleJSON(a, op{method: get, path: "/v1/version", id: "version", summary: "Get the server's version, address and CA", actions: anyOf(api.ActHealth)},
		func(ctx context.Context, s Session, _ *noInput) (api.Version, error) { return s.Version(ctx) })
}
