package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) PowerStates(ctx context.Context, f api.PowerFilter) (api.Page[api.MachinePower], error) {
	return fetch[api.Page[api.MachinePower]](ctx, c, get("/v1/power").withFilter(f))
}

func (c *Client) MachinePower(ctx context.Context, machine string) (api.MachinePower, error) {
	return fetch[api.MachinePower](ctx, c, get("/v1/power", machine))
}

func (c *Client) ReadPower(ctx context.Context, machine string) (api.MachinePower, error) {
	return fetch[api.MachinePower](ctx, c, get("/v1/power", machine, "reading"))
}

func (c *Client) RequestPower(ctx context.Context, r api.PowerRequest) (api.RequestedPower, error) {
	return fetch[api.RequestedPower](ctx, c, postOnce(r, "/v1/power"))
}

func (c *Client) SetOwnership(ctx context.Context, machine string, r api.OwnershipRequest) (api.MachinePower, error) {
	return fetch[api.MachinePower](ctx, c, put(r, "/v1/power", machine, "ownership"))
}

func (c *Client) ProbeBMC(ctx context.Context, r api.ProbeBMCRequest) (api.BMCCertificate, error) {
	return fetch[api.BMCCertificate](ctx, c, postOnce(r, "/v1/bmc-probes"))
}

func (c *Client) ConfirmBMC(ctx context.Context, machine string, r api.ConfirmBMCRequest) (api.MachinePower, error) {
	return fetch[api.MachinePower](ctx, c, put(r, "/v1/power", machine, "bmc"))
}

func (c *Client) RemoveBMC(ctx context.Context, machine string) error {
	return c.do(ctx, remove("/v1/power", machine, "bmc"))
}
