package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerSecretRoutes registers the routes of api.SecretService. Setting a secret
// needs only the permission to declare, because a declaration can already put any secret on a node.
func (a *API) registerSecretRoutes() {
	const escaped = 8 * api.MaxSecret // JSON escaping takes up to six bytes per byte
	type secret struct {
		Name string `path:"name" maxLength:"64"`
	}
	type value struct {
		Name string `path:"name" maxLength:"64"`
		Body api.SecretValue
	}
	handleJSON(a, op{method: put, path: "/v1/secrets/{name}", id: "set-secret", summary: "Set a secret and deliver it to the nodes that reference it", actions: anyOf(api.ActDeclare), limit: escaped},
		func(ctx context.Context, s Session, in *value) (api.Secret, error) {
			return s.SetSecret(ctx, in.Name, in.Body)
		})
	handleList(a, op{method: get, path: "/v1/secrets", id: "list-secrets", summary: "List secrets and their references, without values", actions: anyOf(api.ActNodeRead)}, Session.Secrets)
	handleNoContent(a, op{method: remove, path: "/v1/secrets/{name}", id: "remove-secret", dryRun: true, summary: "Delete an unreferenced secret", actions: anyOf(api.ActDeclare), status: 204},
		func(ctx context.Context, s Session, in *secret) error { return s.RemoveSecret(ctx, in.Name) })
}
