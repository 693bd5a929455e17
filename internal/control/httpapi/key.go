package httpapi

import (
	"context"
	"net/http"

	"muster.internal/api"
)

type keyID struct {
	ID string `path:"id" maxLength:"64"`
}

// registerKeyRoutes registers the routes of api.KeyService.
func (a *API) registerKeyRoutes() {
	handleList(a, op{method: get, path: "/v1/keys", id: "list-keys", summary: "List API keys, without their secrets", actions: anyOf(api.ActKeyRead)}, Session.Keys)
	handleJSON(a, op{method: post, path: "/v1/keys", id: "create-key", summary: "Create an API key; the secret is returned only once", actions: anyOf(api.ActKeyManage), status: http.StatusCreated},
		func(ctx context.Context, s Session, in *body[api.CreateKeyRequest]) (api.CreatedKey, error) {
			return s.CreateKey(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/keys/{id}/rotate", id: "rotate-key", summary: "Rotate an API key; the new secret is returned only once", actions: anyOf(api.ActKeyManage)},
		func(ctx context.Context, s Session, in *idBody[api.KeyRotation]) (api.CreatedKey, error) {
			return s.RotateKey(ctx, in.ID, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/keys/{id}", id: "revoke-key", dryRun: true, summary: "Revoke an API key", actions: anyOf(api.ActKeyManage)},
		func(ctx context.Context, s Session, in *keyID) error { return s.RevokeKey(ctx, in.ID) })
}
