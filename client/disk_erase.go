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
