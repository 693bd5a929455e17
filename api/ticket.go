package api

import (
	"context"
	"time"
)

// TicketService issues tickets: short-lived signed tokens for access to a machine.
type TicketService interface {
	// IssueTicket creates a short-lived ticket for access to an approved machine.
	IssueTicket(ctx context.Context, serverUUID string, r TicketRequest) (Ticket, error)
}

// OpIssueTicket is the operation of TicketService.
var OpIssueTicket = &Operation{
	Route: "POST /v1/registrations/{uuid}/ticket", Actions: []Action{ActTicketIssue},
	ID: "issue-ticket", Summary: "Issue a short-lived ticket for a machine",
}

// TicketKind is the service on a machine that a ticket gives access to. A machine has
// one signing key per kind.
type TicketKind string

const (
	TicketLog      TicketKind = "log"
	TicketMetadata TicketKind = "metadata"
	TicketMove     TicketKind = "move"
	// TicketConsole opens a guest's serial console. It is signed with the machine's key for
	// TicketLog. It is never issued to a caller, and only travels to the agent with a LogRequest.
	TicketConsole TicketKind = "console"
)

// TicketKinds lists the kinds that a caller can request.
var TicketKinds = []TicketKind{TicketLog, TicketMetadata, TicketMove}

// A TicketRequest requests a ticket for one machine.
type TicketRequest struct {
	Kind    TicketKind `json:"kind"`
	Seconds int        `json:"seconds,omitempty"` // 0 means the maximum for its kind
}

// A Ticket proves to a machine that the control plane authorized its holder.
type Ticket struct {
	ServerUUID string     `json:"server_uuid"`
	Kind       TicketKind `json:"kind"`
	Ticket     string     `json:"ticket"`
	ExpiresAt  time.Time  `json:"expires_at"`
}
