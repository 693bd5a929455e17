package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerTicketRoutes registers the route of api.TicketService.
func (a *API) registerTicketRoutes() {
	handleJSON(a, op{method: post, path: "/v1/registrations/{uuid}/ticket", id: "issue-ticket", summary: "Issue a short-lived ticket for a machine", actions: anyOf(api.ActTicketIssue)},
		func(ctx context.Context, s Session, in *uuidBody[api.TicketRequest]) (api.Ticket, error) {
			return s.IssueTicket(ctx, in.UUID, in.Body)
		})
}
