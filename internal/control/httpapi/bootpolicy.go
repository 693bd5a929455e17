package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerBootPolicyRoutes registers the routes of api.BootPolicyService.
func (a *API) registerBootPolicyRoutes() {
	handleJSON(a, op{method: get, path: "/v1/boot-policy", id: "get-boot-policy", summary: "Get the boot policy", actions: anyOf(api.ActPolicyRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.BootPolicy, error) { return s.BootPolicy(ctx) })
	handleJSON(a, op{method: put, path: "/v1/boot-policy", id: "set-boot-policy", summary: "Replace the boot policy", actions: anyOf(api.ActPolicyChange)},
		func(ctx context.Context, s Session, in *body[api.BootPolicy]) (api.BootPolicy, error) {
			return s.SetBootPolicy(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/boot-networks", id: "list-boot-networks", summary: "List the address usage of each admin network", actions: anyOf(api.ActPolicyRead)},
		func(ctx context.Context, s Session, _ *noInput) (list[api.NetworkUsage], error) {
			return newList(s.NetworkUsage(ctx))
		})
	handleJSON(a, op{method: get, path: "/v1/discovery-quotas", id: "list-discovery-quotas", summary: "List the quotas on unapproved records and their usage", actions: anyOf(api.ActPolicyRead)},
		func(ctx context.Context, s Session, _ *noInput) (list[api.DiscoveryQuota], error) {
			return newList(s.DiscoveryQuotas(ctx))
		})
}
