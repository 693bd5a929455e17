package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerRootPasswordRoutes registers the routes of api.RootPasswordService.
func (a *API) registerRootPasswordRoutes() {
	add(a, op{method: put, path: "/v1/registrations/{uuid}/root-password", id: "set-root-password", summary: "Set a machine's root password; it cannot be read back", acts: may(api.ActRootPassword), limit: loginLimit},
		func(ctx context.Context, s Session, in *uuidBody[api.RootPassword]) (api.RootPasswordSet, error) {
			return s.SetRootPassword(ctx, in.UUID, in.Body)
		})
	do(a, op{method: remove, path: "/v1/registrations/{uuid}/root-password", id: "clear-root-password", summary: "Delete a machine's root password", acts: may(api.ActRootPassword)},
		func(ctx context.Context, s Session, in *uuid) error { return s.ClearRootPassword(ctx, in.UUID) })
}
