package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Audit(ctx context.Context, f api.AuditFilter) ([]api.AuditEntry, error) {
	return fetchList[api.AuditEntry](ctx, c, get("/v1/audit").withQuery(map[string]string{
		"after": formatInt(f.After), "subject": f.Subject, "limit": formatInt(f.Limit)}).withWait(f.Wait))
}

func (c *Client) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	return fetch[api.AuditVerdict](ctx, c, get("/v1/audit/verify"))
}
