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

func bindHealthz(a *API, o *api.Operation) {
	handleJSON(a, o, func(context.Context, Session, *noInput) (healthResponse, error) { return healthResponse{"ok"}, nil })
}

func bindReady(a *API, o *api.Operation) {
	handleJSON(a, o, func(ctx context.Context, _ Session, _ *noInput) (healthResponse, error) {
		if a.drain.Err() != nil {
			return healthResponse{}, (*api.Problem)(unavailableProblem("muster is shutting down"))
		}
		if err := a.svc.Ready(ctx); err != nil {
			a.log.Warn("not ready", "error", err)
			// Anyone may call this endpoint. The message of a CodeUnavailable problem is safe to show;
			// any other error is replaced by a fixed text.
			if p, ok := errors.AsType[*api.Problem](err); ok && p.Code == api.CodeUnavailable {
				return healthResponse{}, p
			}
			return healthResponse{}, (*api.Problem)(unavailableProblem("the database is unreachable"))
		}
		return healthResponse{"ok"}, nil
	})
}

func bindOpenAPI(a *API, o *api.Operation) {
	handleStream(a, o, func(context.Context, Session, *noInput) (func(huma.Context), error) {
		return func(ctx huma.Context) {
			ctx.SetHeader("Content-Type", o.Produces)
			ctx.SetStatus(http.StatusOK)
			_, _ = ctx.BodyWriter().Write(a.spec())
		}, nil
	})
}
