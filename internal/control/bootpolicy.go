package control

import (
	"context"

	"muster.internal/api"
)

func (s session) BootPolicy(ctx context.Context) (api.BootPolicy, error) {
	return s.store.BootPolicy(ctx)
}

func (s session) SetBootPolicy(ctx context.Context, p api.BootPolicy) (api.BootPolicy, error) {
	return s.store.SetBootPolicy(ctx, s.now(), s.by, p)
}

func (s session) NetworkUsage(ctx context.Context) ([]api.NetworkUsage, error) {
	return s.store.NetworkUsage(ctx)
}

func (s session) DiscoveryQuotas(ctx context.Context) ([]api.DiscoveryQuota, error) {
	return s.store.DiscoveryQuotas(ctx)
}
