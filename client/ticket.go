package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) IssueTicket(ctx context.Context, serverUUID string, r api.TicketRequest) (api.Ticket, error) {
	return fetch[api.Ticket](ctx, c, postOnce(r, "/v1/registrations", serverUUID, "ticket"))
}
