package httpapi

import (
	"context"
	"net/http"

	"muster.internal/api"
)

type operatorName struct {
	Name string `path:"name" maxLength:"64"`
}

type operatorChange struct {
	Name string `path:"name" maxLength:"64"`
	Body api.OperatorChange
}

// registerOperatorRoutes registers the routes of api.OperatorService.
func (a *API) registerOperatorRoutes() {
	handleJSON(a, op{method: post, path: "/v1/login", id: "login", summary: "Exchange a password for a token", actions: anyOf(api.ActLogin)},
		func(ctx context.Context, s Session, in *body[api.Login]) (api.Token, error) {
			return s.Login(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/session", id: "get-session", summary: "Get the calling operator", actions: anyOf(api.ActSession)},
		func(ctx context.Context, s Session, _ *noInput) (api.Operator, error) { return s.CurrentOperator(ctx) })
	handleNoContent(a, op{method: remove, path: "/v1/session", id: "logout", summary: "Revoke the caller's token", actions: anyOf(api.ActSession)},
		func(ctx context.Context, s Session, _ *noInput) error { return s.Logout(ctx) })
	handleJSON(a, op{method: get, path: "/v1/operators", id: "list-operators", summary: "List operators", actions: anyOf(api.ActOperatorManage)},
		func(ctx context.Context, s Session, _ *noInput) (list[api.Operator], error) {
			return newList(s.Operators(ctx))
		})
	handleJSON(a, op{method: post, path: "/v1/operators", id: "create-operator", summary: "Create an operator", actions: anyOf(api.ActOperatorManage), status: http.StatusCreated},
		func(ctx context.Context, s Session, in *body[api.CreateOperatorRequest]) (api.Operator, error) {
			return s.CreateOperator(ctx, in.Body)
		})
	handleJSON(a, op{method: patch, path: "/v1/operators/{name}", id: "change-operator", summary: "Change an operator's role or password", actions: anyOf(api.ActOperatorManage), limit: loginLimit},
		func(ctx context.Context, s Session, in *operatorChange) (api.Operator, error) {
			return s.ChangeOperator(ctx, in.Name, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/operators/{name}", id: "remove-operator", dryRun: true, summary: "Delete an operator, ending their access immediately", actions: anyOf(api.ActOperatorManage)},
		func(ctx context.Context, s Session, in *operatorName) error { return s.RemoveOperator(ctx, in.Name) })
	handleNoContent(a, op{method: post, path: "/v1/password", id: "change-password", summary: "Change the caller's password and invalidate their tokens", actions: anyOf(api.ActPasswordChange), limit: loginLimit},
		func(ctx context.Context, s Session, in *body[api.PasswordChange]) error {
			return s.ChangePassword(ctx, in.Body)
		})
}
