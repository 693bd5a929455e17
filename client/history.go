package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Moves(ctx context.Context, f api.MoveFilter) ([]api.MoveRecord, error) {
	return items[api.MoveRecord](ctx, c, get("/v1/moves").with(map[string]string{
		"node": f.Node, "server_uuid": f.ServerUUID, "after": f.After, "limit": number(f.Limit)}))
}

func (c *Client) RegistrationHistory(ctx context.Context, serverUUID string) ([]api.Period, error) {
	return items[api.Period](ctx, c, get("/v1/registrations", serverUUID, "history"))
}
