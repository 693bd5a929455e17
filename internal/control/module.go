package control

import (
	"context"

	"muster.internal/api"
)

func (s session) AddModule(ctx context.Context, n api.AddModuleRequest) (api.ModuleVersion, error) {
	return s.store.AddModule(ctx, s.now(), s.by, n.Module, !n.StoreOnly, n.Confirm...)
}

func (s session) Modules(ctx context.Context, f api.ModuleFilter) (api.Page[api.ModuleVersion], error) {
	return s.store.Modules(ctx, f)
}

func (s session) ModuleVersions(ctx context.Context, f api.ModuleVersionFilter) (api.Page[api.ModuleVersion], error) {
	page, err := s.store.ListModuleVersions(ctx, f)
	if err == nil && !s.by.May(api.ActPlanChange) {
		for i, v := range page.Items {
			m := v.Document.Redacted()
			page.Items[i].Document = &m
		}
	}
	return page, err
}

func (s session) SetDesiredVersion(ctx context.Context, name string, version int64, confirm ...string) (api.ModuleVersion, error) {
	return s.store.SetDesiredVersion(ctx, s.now(), s.by, name, version, confirm...)
}

func (s session) RemoveModule(ctx context.Context, name string, confirm ...string) error {
	return s.store.RemoveModule(ctx, s.now(), s.by, name, confirm...)
}
