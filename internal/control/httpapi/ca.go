package httpapi

import (
	"context"
	"net/http"

	"muster.internal/api"
)

// registerCARoutes registers the routes of api.CAService.
func (a *API) registerCARoutes() {
	handleJSON(a, op{method: get, path: "/v1/ca", id: "get-ca", summary: "Get the CA's generations and what depends on an old one", actions: anyOf(api.ActKeyRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.CAStatus, error) { return s.CAStatus(ctx) })
	handleJSON(a, op{method: post, path: "/v1/ca/rotate", id: "rotate-ca", summary: "Add a new CA, and keep trusting the old one", actions: anyOf(api.ActCARotate)},
		func(ctx context.Context, s Session, _ *noInput) (api.CAStatus, error) { return s.RotateCA(ctx) })
	handleJSON(a, op{method: post, path: "/v1/ca/retire", id: "retire-ca", dryRun: true, summary: "Stop trusting the old CA", actions: anyOf(api.ActCARotate)},
		func(ctx context.Context, s Session, in *body[api.RetireCARequest]) (api.CAStatus, error) {
			return s.RetireCA(ctx, in.Body)
		})
}

// advertiseCA lets clients notice a rotation. A refusal has the header too, because its cause
// may be a certificate from a retired CA.
func (a *API) advertiseCA(h http.Header) {
	if a.caDigest != nil {
		h.Set(api.CAHeader, a.caDigest())
	}
}
