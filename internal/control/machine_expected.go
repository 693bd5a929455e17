package control

import (
	"context"

	"muster.internal/api"
)

func (s session) ExpectedMachines(ctx context.Context, f api.ExpectedMachineFilter) (api.Page[api.ExpectedMachine], error) {
	return s.store.ExpectedMachines(ctx, f)
}

func (s session) ImportMachines(ctx context.Context, i api.MachineImport) (api.ImportedMachines, error) {
	return s.store.ImportMachines(ctx, s.now(), s.by, i)
}

func (s session) RemoveExpected(ctx context.Context, id string) error {
	return s.store.RemoveExpected(ctx, s.now(), s.by, id)
}
