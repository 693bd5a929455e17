package client

import (
	"context"

	"muster.internal"
)

func (c *Client) Moves(ctx context.Context, f muster.MoveFilter) ([]muster.MoveRecord, error) {
	return items[muster.MoveRecord](ctx, c, get("/v1/moves").with(map[string]string{
		"node": f.Node, "server_uuid": f.ServerUUID, "after": f.After, "limit": number(f.Limit)}))
}

func (c *Client) RegistrationHistory(ctx context.Context, serverUUID string) ([]muster.Period, error) {
	return items[muster.Period](ctx, c, get("/v1/registrations", serverUUID, "history"))
}
