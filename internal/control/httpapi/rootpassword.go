package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerRootPasswordRoutes registers the routes of api.RootPasswordService.
func (a *API) registerRootPasswordRoutes() {
	handleJSON(a, op{method: put, path: "/v1/registrations/{uuid}/root-password", id: "set-root-password", summary: "Set a machine's root password; it cannot be read back", actions: anyOf(api.ActRootPassword), limit: loginLimit},
		func(ctx context.Context, s Session, in *uuidBody[api.RootPassword]) (api.RootPasswordSet, error) {
			return s.SetRootPassword(ctx, in.UUID, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/registrations/{uuid}/root-password", id: "clear-root-password", summary: "Delete a machine's root password", actions: anyOf(api.ActRootPassword)},
		func(ctx context.Context, s Session, in *uuidInput) error { return s.ClearRootPassword(ctx, in.UUID) })
}
