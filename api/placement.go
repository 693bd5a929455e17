package api

import (
	"context"
	"time"
)

// PlacementQueryService reports placements, their moves, and the webhook calls that announce the
// loss of a placement (see HookCall). It also takes operators' requests to move, restart, stop or
// start a placement, which the planner carries out later. Repeating such a request changes nothing.
type PlacementQueryService interface {
	// Placements returns one page of placements, ordered by ID.
	Placements(ctx context.Context, f PlacementFilter) (Page[PlacementRecord], error)
	// Placement returns one placement with its entry in the target blueprint.
	Placement(ctx context.Context, id string) (PlacementDetail, error)
	// MovePlacement asks the planner to replace a replica with one on another node, within the
	// disruption budget.
	MovePlacement(ctx context.Context, id string, r MoveRequest) (PlacementDetail, error)
	// RestartPlacement asks the planner to restart a placement's services, containers or guest on its
	// node, within the disruption budget.
	RestartPlacement(ctx context.Context, id string, r RestartRequest) (PlacementDetail, error)
	// RestartModule does what RestartPlacement does for all running placements of a module, in one
	// transaction. The placements restart in batches, as in a rollout. RestartModule fails only if
	// none of them can be restarted.
	RestartModule(ctx context.Context, name string, r RestartRequest) (ModuleRestart, error)
	// StopGuest asks the planner to shut a placement's guest down, within the disruption budget.
	// The guest stays stopped until StartGuest, and keeps its disks and its reserved capacity.
	StopGuest(ctx context.Context, id string) (PlacementDetail, error)
	// StartGuest undoes StopGuest, even if the guest has not stopped yet.
	StartGuest(ctx context.Context, id string) (PlacementDetail, error)
	// FleetHealth returns the health of every placement, with totals for each module and
	// node. Like the results of StatusService, the result may be slightly out of date.
	FleetHealth(ctx context.Context) (FleetHealth, error)
	// Moves returns one page of placement moves, ordered by ID, including finished ones.
	Moves(ctx context.Context, f MoveFilter) (Page[MoveRecord], error)
	// HookCalls returns one page of the webhook calls that announce lost placements. They are
	// ordered by the call's ID, which starts with the ID of the placement.
	HookCalls(ctx context.Context, f HookFilter) (Page[HookCall], error)
}

// The operations of PlacementQueryService.
var (
	OpPlacements = &Operation{
		Route: "GET /v1/placements", Actions: []Action{ActPlanRead},
		ID: "list-placements", Summary: "List placements",
		Limited: LimitedFiltered,
	}
	OpPlacement = &Operation{
		Route: "GET /v1/placements/{id}", Actions: []Action{ActPlanRead},
		ID: "get-placement", Summary: "Get a placement and its entry in the target",
		Limited: LimitedToPlacement,
	}
	OpMovePlacement = &Operation{
		Route: "POST /v1/placements/{id}/move", Actions: []Action{ActPlacementOperate}, DryRun: true,
		ID: "move-placement", Summary: "Ask for a replica to move to another node, or cancel that",
		Limited: LimitedToPlacement,
	}
	OpRestartPlacement = &Operation{
		Route: "POST /v1/placements/{id}/restart", Actions: []Action{ActPlacementOperate}, DryRun: true,
		ID: "restart-placement", Summary: "Ask for a placement to restart, or cancel that",
		Limited: LimitedToPlacement,
	}
	OpRestartModule = &Operation{
		Route: "POST /v1/modules/{name}/restart", Actions: []Action{ActPlacementOperate}, DryRun: true,
		ID: "restart-module", Summary: "Ask for a rolling restart of a module's placements, or cancel the rest of it",
	}
	OpStopGuest = &Operation{
		Route: "POST /v1/placements/{id}/stop", Actions: []Action{ActPlacementOperate}, DryRun: true,
		ID: "stop-guest", Summary: "Shut a guest down until it is started",
		Limited: LimitedToPlacement,
	}
	OpStartGuest = &Operation{
		Route: "POST /v1/placements/{id}/start", Actions: []Action{ActPlacementOperate}, DryRun: true,
		ID: "start-guest", Summary: "Start a guest that an operator has stopped",
		Limited: LimitedToPlacement,
	}
	OpFleetHealth = &Operation{
		Route: "GET /v1/fleet/health", Actions: []Action{ActPlanRead},
		ID: "get-fleet-health", Summary: "Get the health of every placement, module and node",
	}
	OpMoves = &Operation{
		Route: "GET /v1/moves", Actions: []Action{ActPlanRead},
		ID: "list-moves", Summary: "List placement moves and their outcomes",
	}
	OpHookCalls = &Operation{
		Route: "GET /v1/hook-calls", Actions: []Action{ActPlanRead},
		ID: "list-hook-calls", Summary: "List hook calls for lost placements",
	}
)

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

// PlacementPhase is where a placement is in its lifecycle. It is derived from the placement's
// entry in the blueprint, and is finer than its PlacementState.
type PlacementPhase string

const (
	PhasePending       PlacementPhase = "pending"
	PhaseStarting      PlacementPhase = "starting"
	PhaseRunning       PlacementPhase = "running"
	PhaseMoving        PlacementPhase = "moving"
	PhaseStopping      PlacementPhase = "stopping"
	PhaseStopped       PlacementPhase = "stopped"
	PhaseRemoving      PlacementPhase = "removing"
	PhaseAwaitingFence PlacementPhase = "awaiting_fence"
	PhaseGone          PlacementPhase = "gone"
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

// PlacementName returns what people call a placement when its node is named beside it, as in "accounts on
// web1". A module that runs on each node has placements whose stored name ends in twelve digits of the node's
// ID, and is called by the module's name instead. Any other name, such as web-2, is returned unchanged.
// Commands accept only the stored name.
func PlacementName(storedName, module, nodeID string) string {
	const digits = 12
	if len(nodeID) >= digits && storedName == module+"-"+nodeID[len(nodeID)-digits:] {
		return module
	}
	return storedName
}

// A PlacementRecord is a stored placement, which may no longer be in any blueprint.
type PlacementRecord struct {
	Placement
	NodeID    string    `json:"node_id"`
	Name      string    `json:"name,omitempty"`
	Version   int64     `json:"version,omitempty"`
	Disk      string    `json:"disk_id,omitempty"`           // the disk for the placement's durable data
	Transient string    `json:"transient_disk_id,omitempty"` // the disk for data that it can afford to lose
	CreatedAt time.Time `json:"created_at"`
	ChangedAt time.Time `json:"changed_at"` // time of the last state change
	// NodeHeld is the state of the node's registration if that is pending or disabled, so that the
	// node receives no updates. It is empty otherwise, and once the placement has ended.
	NodeHeld RegistrationState `json:"node_held,omitempty"`
	// NodeName is the hostname or else the serial number of the node. Only lists set it.
	NodeName string `json:"node_name,omitempty"`
	// Status is set only in lists that were requested with PlacementFilter.WithStatus. It is nil
	// once the placement has ended and the module's forget command, if any, has succeeded.
	Status *PlacementStatus `json:"status,omitempty"`
}

// A PlacementDetail is a placement with its health and its entry in the target
// blueprint.
type PlacementDetail struct {
	PlacementRecord
	Hostname string `json:"hostname,omitempty"`
	// Health is the agent's last check result, or nil if it has reported none.
	Health *PlacementHealth `json:"health,omitempty"`
	DNS    DNSStatus        `json:"dns,omitempty"` // as in PlacementStatus
	// Guest is set if the placement runs a virtual machine, and is in the target blueprint.
	Guest *GuestDetail `json:"guest,omitempty"`
	// HandOver is set while the module's evacuate or forget command is in progress for the
	// placement.
	HandOver *HandOverStatus `json:"hand_over,omitempty"`
	// Hooks lists the hook calls made after the placement was lost.
	Hooks []HookCall `json:"hooks,omitempty"`
	// Target is the placement's entry in the target blueprint, or nil once it has none.
	Target *BlueprintPlacement `json:"target,omitempty"`
}

// A GuestDetail describes the virtual machine of a placement. The hardware is that declared by the
// version of the module that the placement runs.
type GuestDetail struct {
	CPUs      int         `json:"cpus"`
	MemoryMiB int64       `json:"memory_mib"`
	Disks     []GuestDisk `json:"disks"`
	MAC       string      `json:"mac,omitempty"` // empty if it has no network
	// Addresses lists the guest's IP addresses; see resource.GuestStatus.
	Addresses []string `json:"addresses,omitempty"`
	// Stopped is set when an operator asks to stop the guest, and cleared when an operator asks to
	// start it.
	Stopped bool `json:"stopped,omitempty"`
	// Placement is the ID of the placement that has the guest now. A guest that moves to another
	// node gets a new placement.
	Placement string `json:"placement_id,omitempty"`
}

// A GuestDisk is a disk of a guest.
type GuestDisk struct {
	Name    string `json:"name"`
	SizeMiB int64  `json:"size_mib"`
	// CephImage is POOL/IMAGE, or empty for a file on the guest's node.
	CephImage string `json:"ceph_image,omitempty"`
}

// A PlacementFilter selects placements.
type PlacementFilter struct {
	Paging
	Node       string         `query:"node" maxLength:"256" doc:"ID of a node"`
	Module     string         `query:"module" maxLength:"256" doc:"Name of a module"`
	State      PlacementState `query:"state" enum:"reserved,placed,moving,removed,lost,any" doc:"State; by default, all that have not ended"`
	Name       string         `query:"name" maxLength:"256" doc:"Name, or prefix of the ID"`
	Search     string         `query:"search" maxLength:"256" doc:"Text in the ID, name or module, ignoring case"`
	WithStatus bool           `query:"with_status" doc:"Include each placement's health and, without a state, the unconfirmed removals"`
}

// A MoveRequest asks for the move of a replica, or withdraws that request.
type MoveRequest struct {
	Cancel bool `json:"cancel,omitempty"`
}

// A RestartRequest asks for the restart of a placement or module, or withdraws that request.
type RestartRequest struct {
	Cancel bool `json:"cancel,omitempty"`
}

// A ModuleRestart lists the placements whose restart was requested or canceled.
type ModuleRestart struct {
	Module     string             `json:"module"`
	Placements []RestartTarget    `json:"placements"`
	Skipped    []SkippedPlacement `json:"skipped,omitempty"`
}

// A RestartTarget is a placement as it was when its restart was requested. See BlueprintPlacement for the fields.
type RestartTarget struct {
	ID          string `json:"placement_id"`
	Name        string `json:"name"`
	Guest       string `json:"guest_id,omitempty"`
	RestartedIn int64  `json:"restarted_in,omitempty"`
}

// A SkippedPlacement is a placement that was left out of its module's restart, with the reason.
type SkippedPlacement struct {
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

// A PlacementRequest is what an operator can ask for one placement.
type PlacementRequest string

const (
	RequestMove          PlacementRequest = "move"
	RequestCancelMove    PlacementRequest = "cancel_move"
	RequestRestart       PlacementRequest = "restart"
	RequestCancelRestart PlacementRequest = "cancel_restart"
	RequestStop          PlacementRequest = "stop"
	RequestStart         PlacementRequest = "start"
)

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
	MoveFailed    MoveOutcome = "failed"    // the replacement was lost, or the migration failed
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
	// FromName and ToName are the hostnames or else the serial numbers of the two nodes.
	FromName string `json:"from_name,omitempty"`
	ToName   string `json:"to_name,omitempty"`
	// Migration is set if the move is the live migration of a virtual machine.
	Migration *MigrationAttempt `json:"migration,omitempty"`
}

// A MoveFilter selects moves.
type MoveFilter struct {
	Paging
	Node       string `query:"node" maxLength:"256" doc:"ID of the node at either end"`
	ServerUUID string `query:"server_uuid" maxLength:"256" doc:"Server UUID of the machine at either end"`
}

// A HookCall is a call of a module's on_expunge URL, made because a placement was lost.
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
	// NodeName is the hostname or else the serial number of the node.
	NodeName string `json:"node_name,omitempty"`
}

// HookState is the state of a hook call.
type HookState string

const (
	HookWaiting HookState = "waiting" // waiting for an attempt or its response
	HookDone    HookState = "done"
	HookGivenUp HookState = "given_up"
)

// HookStates lists every state.
var HookStates = []HookState{HookWaiting, HookDone, HookGivenUp}

// A HookFilter selects hook calls.
type HookFilter struct {
	Paging
	State     HookState `query:"state" enum:"waiting,done,given_up" doc:"State"`
	Placement string    `query:"placement" maxLength:"256" doc:"ID of a placement"`
}
