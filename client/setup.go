package client

import (
	"context"

	"muster.internal/api"
)

// InstallLog implements [api.SetupService].
func (c *Client) InstallLog(ctx context.Context, q api.InstallQuery) (api.InstallLog, error) {
	k := newCall(api.OpInstallLog).withPath("uuid", q.ServerUUID).withQuery("attempt", q.Attempt).withQuery("wait", q.Wait)
	if q.OperationID != "" {
		k = newCall(api.OpInstallLogByOperation).withPath("id", q.OperationID)
	}
	return fetch[api.InstallLog](ctx, c, k.withQuery("after", q.After))
}
