package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) NodeInventory(ctx context.Context, nodeID string, n int64) (api.Collection, error) {
	return fetch[api.Collection](ctx, c, get("/v1/nodes", nodeID, "inventory").withQuery(map[string]string{"number": formatInt(n)}))
}

func (c *Client) NodeInventories(ctx context.Context, nodeID string) ([]api.Collection, error) {
	return fetchList[api.Collection](ctx, c, get("/v1/nodes", nodeID, "inventories"))
}

func (c *Client) DiffInventory(ctx context.Context, nodeID string, from, to int64) (api.HardwareDiff, error) {
	return fetch[api.HardwareDiff](ctx, c, get("/v1/nodes", nodeID, "inventory-diff").withQuery(map[string]string{"from": formatInt(from), "to": formatInt(to)}))
}

func (c *Client) UnadoptedMachines(ctx context.Context, f api.UnadoptedMachineFilter) (api.Page[api.UnadoptedMachine], error) {
	return fetch[api.Page[api.UnadoptedMachine]](ctx, c, get("/v1/inventory/machines").withFilter(f))
}

func (c *Client) FirmwareMinimums(ctx context.Context) ([]api.FirmwareMinimum, error) {
	return fetchList[api.FirmwareMinimum](ctx, c, get("/v1/firmware-minimums"))
}

func (c *Client) SetFirmwareMinimum(ctx context.Context, m api.FirmwareMinimum) (api.FirmwareMinimum, error) {
	return fetch[api.FirmwareMinimum](ctx, c, put(m, "/v1/firmware-minimums"))
}

func (c *Client) RemoveFirmwareMinimum(ctx context.Context, vendor, part string) error {
	return c.do(ctx, remove("/v1/firmware-minimums").withQuery(map[string]string{"vendor": vendor, "part": part}))
}
