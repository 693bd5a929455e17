package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) ExpectedMachines(ctx context.Context, f api.ExpectedMachineFilter) (api.Page[api.ExpectedMachine], error) {
	return fetch[api.Page[api.ExpectedMachine]](ctx, c, get("/v1/expected-machines").withFilter(f))
}

func (c *Client) ImportMachines(ctx context.Context, i api.MachineImport) (api.ImportedMachines, error) {
	return fetch[api.ImportedMachines](ctx, c, postOnce(i, "/v1/expected-machines"))
}

func (c *Client) RemoveExpected(ctx context.Context, id string) error {
	return c.do(ctx, remove("/v1/expected-machines", id))
}
