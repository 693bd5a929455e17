package control

import (
	"context"

	"muster.internal/api"
)

func (s session) AddModule(ctx context.Context, n api.AddModuleRequest) (api.ModuleVersion, error) {
	return s.store.AddModule(ctx, s.now(), s.by, n.Module, !n.StoreOnly, n.Confirm...)
}

func (s session) Modules(ctx context.Context) ([]api.ModuleVersion, error) {
	return s.store.Modules(ctx)
}

func (s session) Module(ctx context.Context, name string) ([]api.ModuleVersion, error) {
	all, err := s.store.Module(ctx, name)
	if err == nil && !s.by.May(api.ActPlanChange) {
		for i := range all {
			m := all[i].Document.Redacted()
			all[i].Document = &m
		}
	}
	return all, err
}

func (s session) SetDesiredVersion(ctx context.Context, name string, version int64, confirm ...string) (api.ModuleVersion, error) {
	return s.store.SetDesiredVersion(ctx, s.now(), s.by, name, version, confirm...)
}

func (s session) RemoveModule(ctx context.Context, name string, confirm ...string) error {
	return s.store.RemoveModule(ctx, s.now(), s.by, name, confirm...)
}
