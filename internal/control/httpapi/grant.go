package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerGrantRoutes registers the routes for providers and nodes'
// credentials (grants) at them.
func (a *API) registerGrantRoutes() {
	type provider struct {
		Name string `path:"name" maxLength:"64"`
	}
	type providerRoles struct {
		Name string `path:"name" maxLength:"64"`
		Body api.ProviderRoles
	}
	type grant struct {
		ID       string   `path:"id" maxLength:"64"`
		Provider string   `path:"provider" maxLength:"64"`
		Confirm  []string `query:"confirm" doc:"Modules whose impact is accepted"`
	}
	handleJSON(a, op{method: post, path: "/v1/providers", id: "add-provider", summary: "Add a grant provider and the credential used to create grants", actions: anyOf(api.ActProviderManage), status: 201},
		func(ctx context.Context, s Session, in *body[api.AddProviderRequest]) (api.Provider, error) {
			return s.AddProvider(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/providers", id: "list-providers", summary: "List grant providers", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, _ *noInput) ([]api.Provider, error) { return s.Providers(ctx) })
	handleJSON(a, op{method: put, path: "/v1/providers/{name}/roles", id: "set-provider-roles", summary: "Set the roles that nodes may be granted at a provider", actions: anyOf(api.ActProviderManage)},
		func(ctx context.Context, s Session, in *providerRoles) (api.Provider, error) {
			return s.SetProviderRoles(ctx, in.Name, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/providers/{name}", id: "remove-provider", dryRun: true, summary: "Delete a provider that has no active grants", actions: anyOf(api.ActProviderManage), status: 204},
		func(ctx context.Context, s Session, in *provider) error { return s.RemoveProvider(ctx, in.Name) })
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/grants", id: "grant-node", summary: "Create a node's own credential at a provider", actions: anyOf(api.ActNodeChange), status: 201},
		func(ctx context.Context, s Session, in *idBody[api.CreateGrantRequest]) (api.Grant, error) {
			return s.GrantNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/grants", id: "list-grants", summary: "List a node's current and past grants", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) ([]api.Grant, error) {
			return s.NodeGrants(ctx, in.ID)
		})
	handleJSON(a, op{method: remove, path: "/v1/nodes/{id}/grants/{provider}", id: "revoke-grant", dryRun: true, summary: "Revoke a node's grant at a provider", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *grant) (api.Grant, error) {
			return s.RevokeGrant(ctx, in.ID, in.Provider, in.Confirm...)
		})
}
