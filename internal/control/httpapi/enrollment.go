package httpapi

import (
	"context"
	"net/http"

	"muster.internal/api"
)

// registerEnrollmentRoutes registers the routes for enrollment windows and enrollment
// tokens.
func (a *API) registerEnrollmentRoutes() {
	for _, k := range api.WindowKinds {
		path, name := "/v1/"+string(k)+"-window", string(k)+"-window"
		handleJSON(a, op{method: get, path: path, id: "get-" + name, summary: "Get the state of the window", actions: anyOf(api.ActEnrollmentRead)},
			func(ctx context.Context, s Session, _ *noInput) (api.Window, error) { return s.Window(ctx, k) })
		handleJSON(a, op{method: post, path: path, id: "open-" + name, summary: "Open the window for up to a day, replacing an open one", actions: anyOf(api.ActEnrollmentChange)},
			func(ctx context.Context, s Session, in *body[api.OpenWindowRequest]) (api.Window, error) {
				return s.OpenWindow(ctx, k, in.Body)
			})
		handleNoContent(a, op{method: remove, path: path, id: "close-" + name, summary: "Close the window; succeeds if it is already closed", actions: anyOf(api.ActEnrollmentChange)},
			func(ctx context.Context, s Session, _ *noInput) error { return s.CloseWindow(ctx, k) })
	}
	handleList(a, op{method: get, path: "/v1/enrollment-tokens", id: "list-enrollment-tokens", summary: "List enrollment tokens, without their secrets", actions: anyOf(api.ActEnrollmentRead)}, Session.EnrollmentTokens)
	handleJSON(a, op{method: post, path: "/v1/enrollment-tokens", id: "issue-enrollment-token", summary: "Issue an enrollment token; it is returned only once", actions: anyOf(api.ActEnrollmentChange), status: http.StatusCreated},
		func(ctx context.Context, s Session, in *body[api.IssueEnrollmentTokenRequest]) (api.IssuedEnrollmentToken, error) {
			return s.IssueEnrollmentToken(ctx, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/enrollment-tokens/{id}", id: "revoke-enrollment-token", dryRun: true, summary: "Revoke an unused enrollment token", actions: anyOf(api.ActEnrollmentChange)},
		func(ctx context.Context, s Session, in *keyID) error { return s.RevokeEnrollmentToken(ctx, in.ID) })
}
