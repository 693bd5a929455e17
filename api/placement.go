package api

import (
	"context"
	"time"
)

// PlacementQueryService reports placements, their moves and their webhook calls.
type PlacementQueryService interface {
	// Placements returns one page of placements, ordered by ID.
	Placements(ctx context.Context, f PlacementFilter) ([]PlacementRecord, error)
	// Placement returns one placement with its entry in the target.
	Placement(ctx context.Context, id string) (PlacementDetail, error)
	// Moves returns one page of moves, including finished ones.
	Moves(ctx context.Context, f MoveFilter) ([]MoveRecord, error)
	// HookCalls returns one page of the webhook calls made for lost placements.
	HookCalls(ctx context.Context, f HookFilter) ([]HookCall, error)
}

// PlacementKind tells what a node brings with itself from what was put there.
type PlacementKind string

const (
	PlacementBase    PlacementKind = "base"
	PlacementPerNode PlacementKind = "per_node"
	PlacementPerDisk PlacementKind = "per_disk"
	PlacementService PlacementKind = "service"
)

// PlacementState is how far a placement is.
type PlacementState string

const (
	PlacementReserved PlacementState = "reserved"
	PlacementPlaced   PlacementState = "placed"
	PlacementMoving   PlacementState = "moving"
	PlacementRemoved  PlacementState = "removed"
	PlacementLost     PlacementState = "lost"
)

// PlacementAny asks for placements in every state.
const PlacementAny PlacementState = "any"

// PlacementStates are all of them.
var PlacementStates = []PlacementState{PlacementReserved, PlacementPlaced, PlacementMoving, PlacementRemoved, PlacementLost}

// A Placement is one replica of a module on a node.
type Placement struct {
	ID     string         `json:"placement_id"`
	Module string         `json:"module"`
	Kind   PlacementKind  `json:"kind"`
	State  PlacementState `json:"state"`
}

// A PlacementRecord is a placement as the store has it, whether or not it is
// still in a blueprint.
type PlacementRecord struct {
	Placement
	NodeID    string    `json:"node_id"`
	Name      string    `json:"name,omitempty"`
	Version   int64     `json:"version,omitempty"`
	Disk      string    `json:"disk_id,omitempty"`
	Transient string    `json:"transient_disk_id,omitempty"`
	CreatedAt time.Time `json:"created_at"`
	ChangedAt time.Time `json:"changed_at"` // its state
	// NodeHeld is its node's Held, unless it has ended.
	NodeHeld RegistrationState `json:"node_held,omitempty"`
}

// A PlacementDetail is a placement with what the target says of it.
type PlacementDetail struct {
	PlacementRecord
	Hostname string `json:"hostname,omitempty"`
	// Health is what its node's host sees of it; absent: it has said nothing.
	Health *PlacementHealth `json:"health,omitempty"`
	// Hooks are the calls of its module's webhooks, once it is lost.
	Hooks []HookCall `json:"hooks,omitempty"`
	// Target is absent once the target does not know it any more.
	Target *BlueprintPlacement `json:"target,omitempty"`
}

// A PlacementFilter with a zero field does not filter by it, but for those that
// have ended: they are listed when they are asked for. Lists come ordered by id.
type PlacementFilter struct {
	Node   string
	Module string
	State  PlacementState // or PlacementAny
	After  string
	Limit  int // 0: 1000
}

// A Move brings a placement from one node to another.
type Move struct {
	ID        string    `json:"move_id"`
	Placement string    `json:"placement_id"`
	From      string    `json:"from_node"`
	To        string    `json:"to_node"`
	StartedAt time.Time `json:"started_at"`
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

// A HookCall is a webhook of a module that is called because a placement was lost.
type HookCall struct {
	ID        string `json:"call_id"` // the receiver tells calls apart by it
	Placement string `json:"placement_id"`
	Name      string `json:"placement_name,omitempty"`
	Node      string `json:"node_id"`
	Module    string `json:"module"`
	// Receiver is the scheme and the host of the webhook's URL: the rest may hold a
	// token, and is not shown.
	Receiver  string     `json:"receiver"`
	State     HookState  `json:"state"`
	CreatedAt time.Time  `json:"created_at"`
	Attempts  int        `json:"attempts"`
	RetryAt   *time.Time `json:"retry_at,omitempty"` // absent: it is not called again
	DoneAt    *time.Time `json:"done_at,omitempty"`
	Error     string     `json:"error,omitempty"` // of the last try
}

// HookState is how far the call of a webhook is.
type HookState string

const (
	HookWaiting HookState = "waiting" // for a try, or for its answer
	HookDone    HookState = "done"
	HookGivenUp HookState = "given_up"
)

// HookStates are all of them.
var HookStates = []HookState{HookWaiting, HookDone, HookGivenUp}

// A HookFilter with a zero field does not filter by it. Lists come ordered by id,
// which begins with that of the placement.
type HookFilter struct {
	State HookState
	After string
	Limit int // 0: 1000
}
