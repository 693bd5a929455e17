package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerSSORoutes registers the routes of api.SSOService.
func (a *API) registerSSORoutes() {
	handleJSON(a, op{method: get, path: "/v1/login/methods", id: "get-login-methods", summary: "List the ways to log in", actions: anyOf(api.ActLogin)},
		func(ctx context.Context, s Session, _ *noInput) (api.LoginMethods, error) {
			return s.LoginMethods(ctx)
		})
	handleJSON(a, op{method: post, path: "/v1/login/sso/start", id: "start-sso-login", summary: "Start a login through the identity provider", actions: anyOf(api.ActLogin)},
		func(ctx context.Context, s Session, in *body[api.StartSSORequest]) (api.SSOLogin, error) {
			return s.StartSSOLogin(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/login/sso/finish", id: "finish-sso-login", summary: "Exchange a login that the identity provider approved for a token", actions: anyOf(api.ActLogin)},
		func(ctx context.Context, s Session, in *body[api.FinishSSORequest]) (api.SSOResult, error) {
			return s.FinishSSOLogin(ctx, in.Body)
		})
}
