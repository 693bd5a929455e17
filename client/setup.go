package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) PlanSetup(ctx context.Context, serverUUID string, r api.SetupRequest) (api.SetupPlan, error) {
	return fetch[api.SetupPlan](ctx, c, post(r, "/v1/registrations", serverUUID, "plan-setup"))
}

func (c *Client) ApproveSetup(ctx context.Context, serverUUID string, a api.SetupApproval) (api.SetupGrant, error) {
	return fetch[api.SetupGrant](ctx, c, postOnce(a, "/v1/registrations", serverUUID, "approve-setup"))
}

func (c *Client) InstallLog(ctx context.Context, q api.InstallQuery) (api.InstallLog, error) {
	if q.OperationID != "" {
		return fetch[api.InstallLog](ctx, c, get("/v1/install-logs", q.OperationID).withQuery(map[string]string{"after": formatInt(q.After)}))
	}
	return fetch[api.InstallLog](ctx, c, get("/v1/registrations", q.ServerUUID, "progress").withQuery(map[string]string{
		"epoch": formatInt(q.Epoch), "after": formatInt(q.After)}).withWait(q.Wait))
}
