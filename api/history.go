package api

import (
	"context"
	"time"
)

// History is what outlives a machine's registration and its nodes.
type History interface {
	// Moves are those that are finished, too.
	Moves(ctx context.Context, f MoveFilter) ([]MoveRecord, error)
	// RegistrationHistory is each state that a machine was in, the oldest first.
	RegistrationHistory(ctx context.Context, serverUUID string) ([]Period, error)
}

// A MoveOutcome says how a move ended.
type MoveOutcome string

const (
	MoveDone      MoveOutcome = "done"
	MoveFailed    MoveOutcome = "failed"    // what was to come was lost
	MoveCancelled MoveOutcome = "cancelled" // it was not wanted any more
)

// A MoveRecord is a move, and what came of it.
type MoveRecord struct {
	Move
	Module string `json:"module,omitempty"`
	Name   string `json:"name,omitempty"` // of the placement that was to leave
	// The machines that its nodes were when it began.
	FromMachine string      `json:"from_server_uuid"`
	ToMachine   string      `json:"to_server_uuid"`
	Outcome     MoveOutcome `json:"outcome,omitempty"` // absent: it is under way
	EndedAt     *time.Time  `json:"ended_at,omitempty"`
}

// A MoveFilter names a node or a machine at either end of a move; with a zero field
// it does not filter by it. Lists come ordered by id.
type MoveFilter struct {
	Node       string
	ServerUUID string
	After      string
	Limit      int // 0: 1000
}

// A Period is the time that a registration spent in one state.
type Period struct {
	State RegistrationState `json:"state,omitempty"` // absent: it was deleted, or had lapsed
	Since time.Time         `json:"since"`
	Until *time.Time        `json:"until,omitempty"` // absent: it lasts
	// What began it, and where the audit says so.
	Event  Event  `json:"event"`
	By     string `json:"by"`
	Reason string `json:"reason,omitempty"`
	Seq    int64  `json:"seq"`
}
