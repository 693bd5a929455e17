package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Audit(ctx context.Context, f api.AuditFilter) (api.Page[api.AuditEntry], error) {
	return fetch[api.Page[api.AuditEntry]](ctx, c, get("/v1/audit").withFilter(f).withWait(f.Wait))
}

func (c *Client) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	return fetch[api.AuditVerdict](ctx, c, get("/v1/audit/verify"))
}

func (c *Client) AuditCheckpoint(ctx context.Context) (api.AuditCheckpoint, error) {
	return fetch[api.AuditCheckpoint](ctx, c, get("/v1/audit/checkpoint"))
}
