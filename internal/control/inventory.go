package control

import (
	"context"

	"muster.internal/api"
)

func (s session) NodeInventory(ctx context.Context, nodeID string, number int64) (api.Collection, error) {
	return s.store.NodeInventory(ctx, nodeID, number)
}

func (s session) NodeInventories(ctx context.Context, nodeID string) ([]api.Collection, error) {
	return s.store.NodeInventories(ctx, nodeID)
}

func (s session) DiffInventory(ctx context.Context, nodeID string, from, to int64) (api.HardwareDiff, error) {
	return s.store.DiffInventory(ctx, nodeID, from, to)
}

func (s session) UnadoptedMachines(ctx context.Context, f api.UnadoptedMachineFilter) (api.Page[api.UnadoptedMachine], error) {
	return s.store.UnadoptedMachines(ctx, f)
}

func (s session) FirmwareMinimums(ctx context.Context) ([]api.FirmwareMinimum, error) {
	return s.store.FirmwareMinimums(ctx)
}

func (s session) SetFirmwareMinimum(ctx context.Context, m api.FirmwareMinimum) (api.FirmwareMinimum, error) {
	return s.store.SetFirmwareMinimum(ctx, s.now(), s.by, m)
}

func (s session) RemoveFirmwareMinimum(ctx context.Context, vendor, part string) error {
	return s.store.RemoveFirmwareMinimum(ctx, s.now(), s.by, vendor, part)
}
