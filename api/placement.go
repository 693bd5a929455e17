package api

import (
	"context"
	"time"
)

// PlacementQueryService reports placements, their moves and their webhook calls.
type PlacementQueryService interface {
	// Placements returns one page of placements, ordered by ID.
	Placements(ctx context.Context, f PlacementFilter) ([]PlacementRecord, error)
	// Placement returns one placement with its entry in the target blueprint.
	Placement(ctx context.Context, id string) (PlacementDetail, error)
	// FleetHealth returns the health of every placement, with totals for each module and
	// node. It is as recent as the results of StatusService.
	FleetHealth(ctx context.Context) (FleetHealth, error)
	// Moves returns one page of placement moves between nodes, including finished ones.
	Moves(ctx context.Context, f MoveFilter) ([]MoveRecord, error)
	// HookCalls returns one page of the webhook calls made for lost placements.
	HookCalls(ctx context.Context, f HookFilter) ([]HookCall, error)
}

// PlacementKind is the rule by which a placement was created: with the node itself,
// once per node, once per disk, or as a service replica.
type PlacementKind string

const (
	PlacementBase    PlacementKind = "base"
	PlacementPerNode PlacementKind = "per_node"
	PlacementPerDisk PlacementKind = "per_disk"
	PlacementService PlacementKind = "service"
)

// PlacementState is the lifecycle state of a placement.
type PlacementState string

const (
	PlacementReserved PlacementState = "reserved"
	PlacementPlaced   PlacementState = "placed"
	PlacementMoving   PlacementState = "moving"
	PlacementRemoved  PlacementState = "removed"
	PlacementLost     PlacementState = "lost"
)

// PlacementAny makes a PlacementFilter match every state.
const PlacementAny PlacementState = "any"

// PlacementStates lists every state.
var PlacementStates = []PlacementState{PlacementReserved, PlacementPlaced, PlacementMoving, PlacementRemoved, PlacementLost}

// A Placement is one replica of a module on a node.
type Placement struct {
	ID     string         `json:"placement_id"`
	Module string         `json:"module"`
	Kind   PlacementKind  `json:"kind"`
	State  PlacementState `json:"state"`
}

// A PlacementRecord is a stored placement, which may no longer be in any blueprint.
type PlacementRecord struct {
	Placement
	NodeID    string    `json:"node_id"`
	Name      string    `json:"name,omitempty"`
	Version   int64     `json:"version,omitempty"`
	Disk      string    `json:"disk_id,omitempty"`
	Transient string    `json:"transient_disk_id,omitempty"`
	CreatedAt time.Time `json:"created_at"`
	ChangedAt time.Time `json:"changed_at"` // time of the last state change
	// NodeHeld is the state of the node's registration while that is not approved (see
	// Node.Held). It is empty once the placement has ended.
	NodeHeld RegistrationState `json:"node_held,omitempty"`
}

// A PlacementDetail is a placement with its health and its entry in the target
// blueprint.
type PlacementDetail struct {
	PlacementRecord
	Hostname string `json:"hostname,omitempty"`
	// Health is the agent's last check result, or nil if it has reported none.
	Health *PlacementHealth `json:"health,omitempty"`
	// Hooks lists the webhook calls made after the placement was lost.
	Hooks []HookCall `json:"hooks,omitempty"`
	// Target is the placement's entry in the target blueprint, or nil once it has none.
	Target *BlueprintPlacement `json:"target,omitempty"`
}

// A PlacementFilter selects placements; zero fields match everything, except that an
// empty State excludes ended placements. Results are ordered by ID.
type PlacementFilter struct {
	Node   string
	Module string
	State  PlacementState // or PlacementAny
	After  string
	Limit  int // 0 means 1000
}

// A Move relocates a placement from one node to another.
type Move struct {
	ID        string    `json:"move_id"`
	Placement string    `json:"placement_id"`
	From      string    `json:"from_node"`
	To        string    `json:"to_node"`
	StartedAt time.Time `json:"started_at"`
}

// A MoveOutcome is the result of a move.
type MoveOutcome string

const (
	MoveDone      MoveOutcome = "done"
	MoveFailed    MoveOutcome = "failed"    // the replacement was lost
	MoveCancelled MoveOutcome = "cancelled" // the move was no longer needed
)

// A MoveRecord is a move and its outcome.
type MoveRecord struct {
	Move
	Module string `json:"module,omitempty"`
	Name   string `json:"name,omitempty"` // name of the placement being moved
	// FromMachine and ToMachine are the server UUIDs of the two nodes when the move
	// started.
	FromMachine string      `json:"from_server_uuid"`
	ToMachine   string      `json:"to_server_uuid"`
	Outcome     MoveOutcome `json:"outcome,omitempty"` // empty while in progress
	EndedAt     *time.Time  `json:"ended_at,omitempty"`
}

// A MoveFilter selects moves; zero fields match everything. Node and ServerUUID match
// either end of a move. Results are ordered by ID.
type MoveFilter struct {
	Node       string
	ServerUUID string
	After      string
	Limit      int // 0 means 1000
}

// A HookCall is a call of a module's webhook, made because a placement was lost.
type HookCall struct {
	ID        string `json:"call_id"` // lets the receiver deduplicate calls
	Placement string `json:"placement_id"`
	Name      string `json:"placement_name,omitempty"`
	Node      string `json:"node_id"`
	Module    string `json:"module"`
	// Receiver is the scheme and host of the webhook URL. The rest is hidden because it
	// may contain a token.
	Receiver  string     `json:"receiver"`
	State     HookState  `json:"state"`
	CreatedAt time.Time  `json:"created_at"`
	Attempts  int        `json:"attempts"`
	RetryAt   *time.Time `json:"retry_at,omitempty"` // nil if there will be no retry
	DoneAt    *time.Time `json:"done_at,omitempty"`
	Error     string     `json:"error,omitempty"` // error of the last attempt
}

// HookState is the state of a webhook call.
type HookState string

const (
	HookWaiting HookState = "waiting" // waiting for an attempt or its response
	HookDone    HookState = "done"
	HookGivenUp HookState = "given_up"
)

// HookStates lists every state.
var HookStates = []HookState{HookWaiting, HookDone, HookGivenUp}

// A HookFilter selects webhook calls; zero fields match everything. Results are ordered
// by ID, which starts with the placement's ID.
type HookFilter struct {
	State HookState
	After string
	Limit int // 0 means 1000
}
