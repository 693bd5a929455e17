package api

import (
	"cmp"
	"context"
	"strings"
	"time"

	"muster.internal/api/module"
)

// NodeService manages nodes. Methods that take a node ID return CodeNotFound if it is unknown,
// and CodeConflict if the node's policy or state does not allow the operation.
type NodeService interface {
	// Nodes returns all nodes.
	Nodes(ctx context.Context) ([]Node, error)
	// Node returns a node with its disks, placements and claims. It also returns decommissioned
	// nodes.
	Node(ctx context.Context, nodeID string) (NodeDetail, error)
	// TransitionNode applies the event no_provision, quiesce, resume or graceful_remove.
	TransitionNode(ctx context.Context, nodeID string, e Event) (Node, error)
	// RemoveNode starts a graceful removal. Calling it again changes the options, until the node
	// has left the fleet.
	RemoveNode(ctx context.Context, nodeID string, r RemoveNodeRequest) (Node, error)
	// ExpungeNode permanently cuts a node off from the fleet, without waiting for it.
	ExpungeNode(ctx context.Context, nodeID string, x ExpungeRequest) (NodeDetail, error)
	// AcknowledgeForeign accepts the loss of the workloads that currently run on the node and are
	// not managed by muster.
	AcknowledgeForeign(ctx context.Context, nodeID string) (NodeDetail, error)
	// HandOver puts a manually declared node under the control of blueprints.
	HandOver(ctx context.Context, nodeID string) (Node, error)
	// LabelNode sets and removes labels atomically. Modules select nodes and spread replicas by
	// label.
	LabelNode(ctx context.Context, nodeID string, c LabelChange) (Node, error)
	// SetReservoir withholds part of a node's capacity from all placements. The zero value
	// releases it.
	SetReservoir(ctx context.Context, nodeID string, r module.Capacity) (Node, error)
	// NoteNode sets a node's note. An empty note removes it.
	NoteNode(ctx context.Context, nodeID string, n Note) (Node, error)
	// SendCommand queues a command for the node's agent.
	SendCommand(ctx context.Context, nodeID string, kind CommandKind) (NodeCommand, error)
}

// NodePolicy is an operator's intent for a node.
type NodePolicy string

const (
	PolicyInService      NodePolicy = "in_service"
	PolicyNoProvision    NodePolicy = "no_provision"
	PolicyQuiesce        NodePolicy = "quiesce"
	PolicyGracefulRemove NodePolicy = "graceful_remove"
	PolicyExpunged       NodePolicy = "expunged"
)

// Describe says what is wanted of a node: it "is to serve".
func (p NodePolicy) Describe() string {
	switch p {
	case PolicyInService:
		return "is to serve"
	case PolicyNoProvision:
		return "is to get nothing new"
	case PolicyQuiesce:
		return "is to be quiet"
	case PolicyGracefulRemove:
		return "is to leave in good order"
	case PolicyExpunged:
		return "is expunged"
	}
	return "is told " + string(p)
}

// NodeState is what is true of a node; only the control plane moves it.
type NodeState string

const (
	NodeInitializing   NodeState = "initializing"
	NodeInService      NodeState = "in_service"
	NodeQuiesced       NodeState = "quiesced"
	NodeDecommissioned NodeState = "decommissioned"
)

// Describe says what is true of a node: it "is in service".
func (s NodeState) Describe() string { return strings.ReplaceAll(string(s), "_", " ") }

// A Node is a machine that belongs to the fleet. Hardware that was
// decommissioned and comes back is a new node.
type Node struct {
	ID         string     `json:"node_id"`
	ServerUUID string     `json:"server_uuid"`
	Hostname   string     `json:"hostname,omitempty"`
	Serial     string     `json:"serial,omitempty"` // of its machine
	Policy     NodePolicy `json:"policy"`
	State      NodeState  `json:"state"`
	// Held is the state of its registration while that is not approved: it hears
	// nothing, and what runs there is left running and counts as unavailable.
	Held RegistrationState `json:"held,omitempty"`
	// KeepBootRecords was chosen with its graceful removal.
	KeepBootRecords bool `json:"keep_boot_records,omitempty"`
	// Manual: people declare it, and nothing is placed on it until they hand it
	// over.
	Manual    bool       `json:"manual,omitempty"`
	CreatedAt time.Time  `json:"created_at"`
	LastSeen  *time.Time `json:"last_seen,omitempty"`
	Link      *NodeLink  `json:"link,omitempty"` // absent: it has never been linked
	// Labels, reservoir and note are what people said of it.
	Labels    map[string]string `json:"labels,omitempty"`
	Reservoir module.Capacity   `json:"reservoir,omitzero"`
	Note      string            `json:"note,omitempty"`
}

// Title names the node to people.
func (n Node) Title() string { return NodeTitle(n.ID, n.Hostname, n.Serial) }

// NodeTitle names a node to people: by its host name, or by its machine's serial
// number if it has none, and by as much of its id as names it on a command line.
func NodeTitle(id, hostname, serial string) string {
	name := cmp.Or(hostname, serial)
	if name == "" || name == id {
		return id
	}
	return name + " (" + ShortID(id) + ")"
}

// A NodeDetail is a node with what it holds.
type NodeDetail struct {
	Node
	Disks      []NodeDisk        `json:"disks"`
	Placements []Placement       `json:"placements"` // that are not removed
	Moves      []Move            `json:"moves"`      // that are not finished
	Foreign    []ForeignWorkload `json:"foreign"`
	Commands   []NodeCommand     `json:"commands"` // that its host has not done yet
	// Claims are those on the node itself that leaving waits for, and of a node
	// that is no more those that were not waited for.
	Claims []Claim `json:"claims"`
	// Health is what its host sees of the placements that it checks.
	Health []PlacementHealth `json:"health,omitempty"`
	// DeliveryFailure is set while it could not be told what the target says of it.
	DeliveryFailure *DeliveryFailure `json:"delivery_failure,omitempty"`
	Expunged        *Expunged        `json:"expunged,omitempty"`
	// InitrdOnlyImage is the name of the image that the node boots, if that image has
	// no root file system. See [NodeDetail.ImageProblem].
	InitrdOnlyImage string `json:"initrd_only_image,omitempty"`
}

// A ForeignWorkload runs on a machine and is not ours.
type ForeignWorkload struct {
	Kind           string     `json:"kind"` // vm, container, …
	Name           string     `json:"name"`
	FirstSeen      time.Time  `json:"first_seen"`
	AcknowledgedAt *time.Time `json:"acknowledged_at,omitempty"`
	AcknowledgedBy string     `json:"acknowledged_by,omitempty"`
}

// A RemoveNodeRequest is what can be chosen about a graceful one.
type RemoveNodeRequest struct {
	// KeepBootRecords has the machine's enrolled boot records serve its image still.
	KeepBootRecords bool `json:"keep_boot_records"`
}

// An ExpungeRequest names the machine a second time: its serial number, or its server
// UUID when it has none; of a disk, its serial number or its id.
type ExpungeRequest struct {
	Confirm string `json:"confirm"`
	Reason  string `json:"reason"` // one line, for whoever asks later
}

// Expunged says since when, by whom and why a machine is cut off, and which
// booters have followed the feed that far.
type Expunged struct {
	At      time.Time            `json:"at"`
	By      string               `json:"by"`
	Reason  string               `json:"reason,omitempty"`
	Seq     int64                `json:"seq"`
	Booters []BooterConfirmation `json:"booters,omitempty"`
	// PowerVerified says that somebody has seen that the machine is off. Nothing
	// does yet: until it is, the machine may go on doing what it did.
	PowerVerified bool `json:"power_verified"`
}

// A BooterConfirmation says whether a booter knows of something.
type BooterConfirmation struct {
	Booter    string     `json:"booter"`
	Confirmed bool       `json:"confirmed"`
	LastSeen  *time.Time `json:"last_seen,omitempty"`
}
