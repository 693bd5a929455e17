package registration

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/proto/ticket"
)

// IssueTicket signs a short-lived access ticket with one of the machine's own keys, so
// the machine can verify it offline.
func (op Operations) IssueTicket(ctx context.Context, serverUUID string, r api.TicketRequest) (api.Ticket, error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return api.Ticket{}, err
	}
	if err := api.OneOf("kind", r.Kind, api.TicketKinds); err != nil {
		return api.Ticket{}, err
	}
	maxTTL := ticket.MaxTTL[r.Kind]
	ttl := time.Duration(r.Seconds) * time.Second
	if r.Seconds < 0 || r.Seconds > int(maxTTL/time.Second) {
		return api.Ticket{}, api.Invalid("seconds", "the lifetime of a %s ticket must be 1 to %d seconds", r.Kind, int(maxTTL/time.Second))
	}
	if ttl == 0 {
		ttl = maxTTL
	}
	now := op.Now()
	k, err := op.TicketKey(ctx, now, op.by, uuid, r.Kind)
	if err != nil {
		return api.Ticket{}, err
	}
	t, err := ticket.Mint(k.Key, r.Kind, k.ServerUUID, op.by.String(), now, ttl)
	return api.Ticket{ServerUUID: k.ServerUUID, Kind: r.Kind, Ticket: t, ExpiresAt: now.Add(ttl).UTC().Truncate(time.Second)}, err
}
