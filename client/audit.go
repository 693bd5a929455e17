package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Audit(ctx context.Context, f api.AuditFilter) ([]api.AuditEntry, error) {
	return items[api.AuditEntry](ctx, c, get("/v1/audit").with(map[string]string{
		"after": number(f.After), "subject": f.Subject, "limit": number(f.Limit)}).waiting(f.Wait))
}

func (c *Client) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	return fetch[api.AuditVerdict](ctx, c, get("/v1/audit/verify"))
}
