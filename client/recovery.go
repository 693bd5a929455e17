package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Recovery(ctx context.Context) (api.Recovery, error) {
	return fetch[api.Recovery](ctx, c, get("/v1/recovery"))
}

func (c *Client) ResumeFromRecovery(ctx context.Context) error {
	return c.do(ctx, post(nil, "/v1/recovery/resume"))
}

func (c *Client) AcceptRollback(ctx context.Context, r api.AcceptRollbackRequest) error {
	return c.do(ctx, post(r, "/v1/recovery/accept"))
}
