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
	add(a, op{method: get, path: "/healthz", id: "healthz", summary: "Check that the process is alive", acts: may(api.ActHealth)},
		func(context.Context, Session, *nothing) (healthResponse, error) { return healthResponse{"ok"}, nil })
	add(a, op{method: get, path: "/readyz", id: "readyz", summary: "Check that the server can handle requests", acts: may(api.ActHealth)},
		func(ctx context.Context, _ Session, _ *nothing) (healthResponse, error) {
			if a.drain.Err() != nil {
				return healthResponse{}, (*api.Problem)(unavailable("muster is shutting down"))
			}
			if err := a.svc.Ready(ctx); err != nil {
				a.log.Warn("not ready", "error", err)
				if p := new(api.Problem); errors.As(err, &p) && p.Code == api.CodeUnavailable {
					return healthResponse{}, p // its message is safe to show
				}
				return healthResponse{}, (*api.Problem)(unavailable("the database is unreachable"))
			}
			return healthResponse{"ok"}, nil
		})
	stream(a, op{method: get, path: "/openapi.json", id: "openapi", summary: "Get this OpenAPI document", acts: may(api.ActHealth)},
		func(context.Context, Session, *nothing) (func(huma.Context), error) {
			return func(ctx huma.Context) {
				ctx.SetHeader("Content-Type", "application/openapi+json")
				ctx.SetStatus(http.StatusOK)
				_, _ = ctx.BodyWriter().Write(a.spec)
			}, nil
		})
	add(a, op{method: get, path: "/v1/version", id: "version", summary: "Get the server's version, address and CA", acts: may(api.ActHealth)},
		func(ctx context.Context, s Session, _ *nothing) (api.Version, error) { return s.Version(ctx) })
}
