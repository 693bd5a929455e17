package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerBootPolicyRoutes registers the routes of api.BootPolicyService.
func (a *API) registerBootPolicyRoutes() {
	add(a, op{method: get, path: "/v1/boot-policy", id: "get-boot-policy", summary: "Get the boot policy", acts: may(api.ActPolicyRead)},
		func(ctx context.Context, s Session, _ *nothing) (api.BootPolicy, error) { return s.BootPolicy(ctx) })
	add(a, op{method: put, path: "/v1/boot-policy", id: "set-boot-policy", summary: "Replace the boot policy", acts: may(api.ActPolicyChange)},
		func(ctx context.Context, s Session, in *body[api.BootPolicy]) (api.BootPolicy, error) {
			return s.SetBootPolicy(ctx, in.Body)
		})
	add(a, op{method: get, path: "/v1/boot-networks", id: "list-boot-networks", summary: "List the address usage of each admin network", acts: may(api.ActPolicyRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.NetworkUsage], error) {
			return listed(s.NetworkUsage(ctx))
		})
	add(a, op{method: get, path: "/v1/discovery-quotas", id: "list-discovery-quotas", summary: "List the quotas on unapproved records and their usage", acts: may(api.ActPolicyRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.DiscoveryQuota], error) {
			return listed(s.DiscoveryQuotas(ctx))
		})
}
