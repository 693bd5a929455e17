package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) PlanErasure(ctx context.Context, nodeID, disk string) (api.ErasurePlan, error) {
	return fetch[api.ErasurePlan](ctx, c, get("/v1/nodes", nodeID, "erasure-plan").withQuery(map[string]string{"disk": disk}))
}

func (c *Client) EraseDisk(ctx context.Context, nodeID string, r api.EraseDiskRequest) (api.Erasure, error) {
	return fetch[api.Erasure](ctx, c, postOnce(r, "/v1/nodes", nodeID, "erasures"))
}

func (c *Client) Erasures(ctx context.Context, f api.ErasureFilter) (api.Page[api.Erasure], error) {
	return fetch[api.Page[api.Erasure]](ctx, c, get("/v1/erasures").withFilter(f))
}

func (c *Client) Erasure(ctx context.Context, id string) (api.Erasure, error) {
	return fetch[api.Erasure](ctx, c, get("/v1/erasures", id))
}

func (c *Client) CancelErasure(ctx context.Context, id string, r api.CancelErasureRequest) (api.Erasure, error) {
	return fetch[api.Erasure](ctx, c, postOnce(r, "/v1/erasures", id, "cancel"))
}

func (c *Client) ErasureCertificate(ctx context.Context, id string) (api.ErasureCertificate, error) {
	return fetch[api.ErasureCertificate](ctx, c, get("/v1/erasures", id, "certificate"))
}

func (c *Client) LinkErasure(ctx context.Context, r api.ErasureReport) (api.ErasureReceipt, error) {
	return fetch[api.ErasureReceipt](ctx, c, post(r, "/v1/link/erasure").withCertificate())
}

func (c *Client) PlanMachineErasure(ctx context.Context, nodeID string) (api.MachineErasurePlan, error) {
	return fetch[api.MachineErasurePlan](ctx, c, get("/v1/nodes", nodeID, "machine-erasure-plan"))
}

func (c *Client) EraseMachine(ctx context.Context, nodeID string, r api.EraseMachineRequest) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, postOnce(r, "/v1/nodes", nodeID, "machine-erasure"))
}

func (c *Client) RegisterErasureKey(ctx context.Context, mac string, r api.ErasureKeyRequest) (api.ErasureContact, error) {
	return fetch[api.ErasureContact](ctx, c, post(r, "/v1/booter/boot-records", mac, "erasure-key"))
}

func (c *Client) ReportMachineErasure(ctx context.Context, r api.MachineErasureReport) (api.MachineErasureReceipt, error) {
	return fetch[api.MachineErasureReceipt](ctx, c, post(r, "/v1/agent/erasure"))
}
