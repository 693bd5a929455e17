package api

import (
	"cmp"
	"context"
	"strings"
	"time"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// NodeService manages nodes. Methods that take a node ID return CodeNotFound if it is unknown,
// and CodeConflict if the node's policy or state does not allow the operation.
type NodeService interface {
	// Nodes returns one page of nodes, oldest first.
	Nodes(ctx context.Context, f NodeFilter) (Page[Node], error)
	// Node returns a node with its disks, placements and claims. It also returns decommissioned
	// nodes.
	Node(ctx context.Context, nodeID string) (NodeDetail, error)
	// TransitionNode cordons a node (the event no_provision) or returns it to service (resume). The
	// events quiesce and graceful_remove act like DrainNode and RemoveNode without options.
	TransitionNode(ctx context.Context, nodeID string, e Event) (Node, error)
	// DrainNode starts to drain a node. The argument o can exempt the drain from the disruption budget.
	DrainNode(ctx context.Context, nodeID string, o Override) (Node, error)
	// RebootNodes starts a rolling reboot or image upgrade.
	RebootNodes(ctx context.Context, r RebootRequest) (Rollout, error)
	// PatchNodes starts a rollout that installs package updates.
	PatchNodes(ctx context.Context, r PatchRequest) (Rollout, error)
	// ForceReboot reboots nodes at once, ignoring the disruption budget. It is meant for emergencies,
	// and is recorded in the audit log.
	ForceReboot(ctx context.Context, r ForceRebootRequest) (RebootImpact, error)
	// RemoveNode starts a graceful removal. Until the node has left the fleet, calling RemoveNode
	// again changes the options of that removal.
	RemoveNode(ctx context.Context, nodeID string, r RemoveNodeRequest) (Node, error)
	// ExpungeNode permanently cuts a node off from the fleet, without waiting for its
	// agent or workloads.
	ExpungeNode(ctx context.Context, nodeID string, x ExpungeRequest) (NodeDetail, error)
	// FenceNode records an operator's assertion that an expunged node's machine is off, so
	// that placements which must not run twice are replaced. A fenced node is left unchanged.
	FenceNode(ctx context.Context, nodeID string, r FenceRequest) (NodeDetail, error)
	// AcknowledgeForeign accepts the loss of the named workloads, which run on the node and are not
	// managed by muster.
	AcknowledgeForeign(ctx context.Context, nodeID string, r AcknowledgeForeignRequest) (NodeDetail, error)
	// SendCommand queues the command report_now, rekey or retire for the node's agent.
	SendCommand(ctx context.Context, nodeID string, kind CommandKind) (NodeCommand, error)
}

// The operations of NodeService.
var (
	OpNodes = &Operation{
		Route: "GET /v1/nodes", Actions: []Action{ActNodeRead, ActClaim},
		ID: "list-nodes", Summary: "List nodes",
		Limited: LimitedFiltered,
	}
	OpNode = &Operation{
		Route: "GET /v1/nodes/{id}", Actions: []Action{ActNodeRead},
		ID: "get-node", Summary: "Get a node with its disks, placements and claims",
		Limited: LimitedToNode,
	}
	OpTransitionNode = &Operation{
		Route: "POST /v1/nodes/{id}/{event}", Actions: []Action{ActNodeMaintain}, DryRun: true,
		ID: "transition-node", Summary: "Cordon a node or return it to service (no-provision, resume)",
		Custom:  true,
		Limited: LimitedToNode,
	}
	OpDrainNode = &Operation{
		Route: "POST /v1/nodes/{id}/quiesce", Actions: []Action{ActNodeMaintain}, DryRun: true,
		ID: "drain-node", Summary: "Drain a node, optionally overriding the disruption budget",
		Limited: LimitedToNode, OptionalBody: true,
	}
	OpRebootNodes = &Operation{
		Route: "POST /v1/reboots", Actions: []Action{ActNodeMaintain}, DryRun: true,
		ID: "reboot-nodes", Summary: "Start a rolling reboot or image upgrade",
		Limited: LimitedToNode,
		Timeout: LongTimeout,
	}
	OpPatchNodes = &Operation{
		Route: "POST /v1/patches", Actions: []Action{ActNodeMaintain}, DryRun: true,
		ID: "patch-nodes", Summary: "Start a rollout that installs package updates, and reboots the nodes that got any",
		Limited: LimitedToNode,
		Timeout: LongTimeout,
	}
	OpForceReboot = &Operation{
		Route: "POST /v1/forced-reboots", Actions: []Action{ActNodeChange}, DryRun: true,
		ID: "force-reboot", Summary: "Reboot nodes at once, overriding the disruption budget",
		Timeout: LongTimeout,
	}
	OpRemoveNode = &Operation{
		Route: "POST /v1/nodes/{id}/graceful-remove", Actions: []Action{ActNodeChange}, DryRun: true,
		ID: "remove-node", Summary: "Remove a node gracefully, optionally keeping its boot records",
		OptionalBody: true,
	}
	OpExpungeNode = &Operation{
		Route: "POST /v1/nodes/{id}/expunge", Actions: []Action{ActExpunge}, DryRun: true,
		ID: "expunge-node", Summary: "Permanently cut a node off from the fleet",
	}
	OpFenceNode = &Operation{
		Route: "POST /v1/nodes/{id}/fence", Actions: []Action{ActExpunge}, DryRun: true,
		ID: "fence-node", Summary: "Assert that an expunged node is off",
	}
	OpAcknowledgeForeign = &Operation{
		Route: "POST /v1/nodes/{id}/acknowledge-foreign", Actions: []Action{ActNodeChange}, DryRun: true,
		ID: "acknowledge-foreign", Summary: "Acknowledge the possible loss of workloads that muster does not manage",
	}
	OpSendCommand = &Operation{
		Route: "POST /v1/nodes/{id}/commands", Actions: []Action{ActNodeChange}, DryRun: true,
		ID:         "send-command",
		Summary:    "Send a command to a node's agent (report_now, rekey, retire)",
		BodySchema: "CommandRequest",
		Params:     Params{"kind": `json:"kind" enum:"report_now,retire,rekey"`},
	}
)

// NodePolicy is an operator's intent for a node.
type NodePolicy string

const (
	PolicyInService      NodePolicy = "in_service"
	PolicyNoProvision    NodePolicy = "no_provision"
	PolicyQuiesce        NodePolicy = "quiesce"
	PolicyGracefulRemove NodePolicy = "graceful_remove"
	PolicyExpunged       NodePolicy = "expunged"
)

// NodePolicies lists every policy.
var NodePolicies = []NodePolicy{PolicyInService, PolicyNoProvision, PolicyQuiesce, PolicyGracefulRemove, PolicyExpunged}

// Describe returns a phrase that follows the node's name in a message, as in "node web1 is
// expunged".
func (p NodePolicy) Describe() string {
	if p == PolicyExpunged {
		return "is expunged"
	}
	return "has policy " + string(p)
}

// NodeState is a node's actual state. Only the control plane changes it.
type NodeState string

const (
	NodeInitializing   NodeState = "initializing"
	NodeInService      NodeState = "in_service"
	NodeQuiesced       NodeState = "quiesced"
	NodeDecommissioned NodeState = "decommissioned"
)

// NodeStates lists every state.
var NodeStates = []NodeState{NodeInitializing, NodeInService, NodeQuiesced, NodeDecommissioned}

// Describe returns the state as a word for a sentence, such as "in service" or "drained".
func (s NodeState) Describe() string {
	if s == NodeQuiesced {
		return "drained"
	}
	return strings.ReplaceAll(string(s), "_", " ")
}

// A Node is a machine that belongs to the fleet. Decommissioned hardware that enrolls
// again becomes a new node.
type Node struct {
	ID         string     `json:"node_id"`
	ServerUUID string     `json:"server_uuid"`
	Hostname   string     `json:"hostname,omitempty"`
	Serial     string     `json:"serial,omitempty"` // the machine's serial number
	Policy     NodePolicy `json:"policy"`
	State      NodeState  `json:"state"`
	// Held is the state of the machine's registration (pending or disabled) while the registration
	// is not approved, and otherwise empty. While Held is set, the node receives no updates; its
	// placements keep running but count as unavailable.
	Held RegistrationState `json:"held,omitempty"`
	// KeepBootRecords is set if the node's graceful removal leaves the machine's boot records
	// enrolled, so that the machine can still boot its image from the network.
	KeepBootRecords bool `json:"keep_boot_records,omitempty"`
	// ForceReason is the reason that an operator gave for exempting the node's drain or removal from
	// the disruption budget (see Override). It is empty if there is no such exemption.
	ForceReason string     `json:"force_reason,omitempty"`
	CreatedAt   time.Time  `json:"created_at"`
	LastSeen    *time.Time `json:"last_seen,omitempty"`
	Link        *NodeLink  `json:"link,omitempty"` // nil if the agent has never connected
	// Labels and Reservoir are set by operators. Reservoir is the capacity that the planner must
	// not give to placements.
	Labels    map[string]string `json:"labels,omitempty"`
	Reservoir module.Capacity   `json:"reservoir,omitzero"`
	// LostLabels lists the keys of labels whose latest change was lost when the database was
	// restored from a backup. Their values may be outdated, so until they are set or removed again,
	// these labels give no access to an operator who is limited to some nodes (see NodeLimit).
	LostLabels []string `json:"lost_labels,omitempty"`
	// Pause is set while the node's configuration is paused.
	Pause *ConfigPause `json:"pause,omitempty"`
	// Fence says whether the machine of an expunged node is known to be off. It is nil for other nodes.
	Fence *Fence `json:"fence,omitempty"`
	// Status is the node's health. It is set only in lists that were requested with
	// NodeFilter.WithStatus, and never for a decommissioned node.
	Status *NodeStatus `json:"status,omitempty"`
}

// SendsOnlyHeartbeats reports whether the node's agent has made contact but has never asked for a
// declaration, as on SmartOS or in an initrd-only image. LastSeen is then the time of its last
// heartbeat.
func (n Node) SendsOnlyHeartbeats() bool {
	return n.Link == nil && n.LastSeen != nil && n.LastSeen.After(n.CreatedAt)
}

// Title returns the node's display name. See NodeTitle.
func (n Node) Title() string { return NodeTitle(n.ID, n.Hostname, n.Serial) }

// Name returns the hostname if a command can select the node by it, and otherwise the node's Title.
// Name is for the CLI's own messages. The control plane's messages must use Title, because the
// control plane needs the ID in a title to hide the node from operators who are limited to other nodes.
func (n Node) Name() string {
	if n.Ref() == n.Hostname {
		return n.Hostname
	}
	return n.Title()
}

// NodeTitle returns a node's display name: its hostname, or else its serial number,
// followed by enough of its ID to select it on the command line.
func NodeTitle(id, hostname, serial string) string {
	name := cmp.Or(hostname, serial)
	if name == "" || name == id {
		return id
	}
	return name + " (" + ShortID(id) + ")"
}

// Ref returns how a suggested command should name the node. That is normally its hostname, which is
// unique in the fleet. It is the ID if the node has no valid hostname, or if it is decommissioned
// or expunged, because another node may then take the name.
func (n Node) Ref() string {
	if n.State == NodeDecommissioned || n.Policy == PolicyExpunged || !ValidHostname(n.Hostname) {
		return n.ID
	}
	return n.Hostname
}

// A ReservoirChange changes a node's reservoir, the capacity that the planner must not give to
// placements. A nil field leaves that amount unchanged.
type ReservoirChange struct {
	CPUMillis *int64 `json:"cpu_millis,omitempty"`
	MemoryMiB *int64 `json:"memory_mib,omitempty"`
	DiskMiB   *int64 `json:"disk_mib,omitempty"` // of the node's pool
}

// Apply returns r with c applied.
func (c ReservoirChange) Apply(r module.Capacity) module.Capacity {
	if c.CPUMillis != nil {
		r.CPUMillis = *c.CPUMillis
	}
	if c.MemoryMiB != nil {
		r.MemoryMiB = *c.MemoryMiB
	}
	if c.DiskMiB != nil {
		r.DiskMiB = *c.DiskMiB
	}
	return r
}

// A NodeDetail is a node with its disks, placements and other attached objects.
type NodeDetail struct {
	Node
	Disks      []NodeDisk        `json:"disks"`
	Placements []Placement       `json:"placements"` // excluding removed ones
	Moves      []Move            `json:"moves"`      // moves in progress
	Foreign    []ForeignWorkload `json:"foreign"`
	Commands   []NodeCommand     `json:"commands"` // commands that the agent has not completed
	// Claims lists the claims by which external schedulers say that they use the whole node, and
	// which block its removal. For a node that has left the fleet, it lists the claims that their
	// holders had not released when the node left.
	Claims []Claim `json:"claims"`
	// Health holds the agent's placement health check results.
	Health []PlacementHealth `json:"health,omitempty"`
	// Stopped lists the IDs of the node's placements that are declared as stopped, and that the
	// agent has confirmed to be stopped.
	Stopped []string `json:"stopped,omitempty"`
	// PlacementNames has the name of each of the node's placements in the target blueprint, by ID.
	PlacementNames map[string]string `json:"placement_names,omitempty"`
	// HandOvers lists the node's placements for which the module's evacuate or forget command is in
	// progress.
	HandOvers []HandOverStatus `json:"hand_overs,omitempty"`
	// LeftBehind lists the data that ended placements have left on the node.
	LeftBehind []PlacementData `json:"left_behind,omitempty"`
	// Load is the agent's latest load summary, or nil. It is kept while the node is
	// disconnected, so check its age.
	Load *Load `json:"load,omitempty"`
	// DeliveryFailure is set while the node's declaration from the target blueprint
	// cannot be published.
	DeliveryFailure *DeliveryFailure `json:"delivery_failure,omitempty"`
	Expunged        *Expunged        `json:"expunged,omitempty"`
	// Quorum is set if the node is in a trust quorum, or waits to join one.
	Quorum *QuorumMember `json:"quorum,omitempty"`
	// Overlay is set if the node has an address in the WireGuard overlay.
	Overlay *OverlayMember `json:"overlay,omitempty"`
	// SharedVersions has the current versions of the fleet-wide data that the node receives (the DNS
	// zone, the overlay's peer list), by name. Link.Shared has the versions that the node has loaded.
	SharedVersions map[string]int64 `json:"shared_versions,omitempty"`
	// ExpungeSteps is the progress of the node's expunge.
	ExpungeSteps []ExpungeStep `json:"expunge_steps,omitempty"`
	// Erasure is the newest erasure of the node's whole machine, or nil.
	Erasure *MachineErasure `json:"erasure,omitempty"`
	// AgentRollback is set if an update of the agent failed, and the previous version runs instead.
	AgentRollback *resource.AgentRollback `json:"agent_rollback,omitempty"`
	// LocalBoot describes the node's ability to boot from its own disks. It is nil unless the disks
	// of the node's pool have EFI partitions.
	LocalBoot *LocalBoot `json:"local_boot,omitempty"`
	// InitrdOnlyImage is the name of the image that the node boots, if that image has
	// no root file system. See [NodeDetail.ImageProblem].
	InitrdOnlyImage string `json:"initrd_only_image,omitempty"`
}

// A ForeignWorkload runs on a machine but is not managed by muster.
type ForeignWorkload struct {
	Kind           string     `json:"kind"` // vm, container, …
	Name           string     `json:"name"`
	FirstSeen      time.Time  `json:"first_seen"`
	AcknowledgedAt *time.Time `json:"acknowledged_at,omitempty"`
	AcknowledgedBy string     `json:"acknowledged_by,omitempty"`
}

// An AcknowledgeForeignRequest names the workloads whose loss is accepted. They are named
// individually, so that the request never covers a workload that the operator has not seen.
type AcknowledgeForeignRequest struct {
	Workloads []ForeignName `json:"workloads"`
}

// UnacknowledgedForeign returns the foreign workloads whose loss nobody has accepted.
func (d NodeDetail) UnacknowledgedForeign() (all []ForeignName) {
	for _, w := range d.Foreign {
		if w.AcknowledgedAt == nil {
			all = append(all, ForeignName{Kind: w.Kind, Name: w.Name})
		}
	}
	return all
}

// A RemoveNodeRequest holds the options of a graceful removal.
type RemoveNodeRequest struct {
	// KeepBootRecords leaves the machine's boot records enrolled, so that it can still
	// boot its image.
	KeepBootRecords bool `json:"keep_boot_records,omitempty"`
	// Erase also erases the machine, once the node has left.
	Erase *EraseMachineRequest `json:"erase,omitempty"`
	Override
}

// An ExpungeRequest confirms an expunge. For a node, Confirm must be the machine's
// serial number, or its server UUID if it has none. For a disk, it must be the serial
// number or ID.
type ExpungeRequest struct {
	Confirm string `json:"confirm"`
	Reason  string `json:"reason"` // one line, for the audit log
	// ConfirmOff asserts that the node's machine is off, and so fences the node as a FenceRequest
	// does. It is invalid for a disk.
	ConfirmOff bool `json:"confirm_off,omitempty"`
	// Erase also erases a node's machine. It is invalid for a disk; see EraseDiskRequest.Removal.
	Erase *EraseMachineRequest `json:"erase,omitempty"`
	// AbandonData names the modules whose last copy of data the expunge may destroy. A module must be
	// named here if the node and disk that hold its last copy still work.
	AbandonData []string `json:"abandon_data,omitempty"`
}

// Expunged records when, by whom and why a machine was expunged, and which booters have
// received that change.
type Expunged struct {
	At      time.Time            `json:"at"`
	By      string               `json:"by"`
	Reason  string               `json:"reason,omitempty"`
	Seq     int64                `json:"seq"` // the position of the expunge in the change feed
	Booters []BooterConfirmation `json:"booters,omitempty"`
}

// A BooterConfirmation reports whether a booter has received a change, such as an
// expunge, through the change feed.
type BooterConfirmation struct {
	Booter    string     `json:"booter"`
	Confirmed bool       `json:"confirmed"`
	LastSeen  *time.Time `json:"last_seen,omitempty"`
}

// A NodeFilter selects nodes.
type NodeFilter struct {
	Paging
	State      NodeState  `query:"state" enum:"initializing,in_service,quiesced,decommissioned" doc:"State"`
	Live       bool       `query:"live" doc:"Omit decommissioned nodes"`
	Policy     NodePolicy `query:"policy" enum:"in_service,no_provision,quiesce,graceful_remove,expunged" doc:"Policy"`
	Selector   string     `query:"selector" maxLength:"2048" doc:"Filter by labels or properties, such as rack=r1,host!=web3"`
	Name       string     `query:"name" maxLength:"256" doc:"Hostname, serial number, or prefix of the ID or server UUID"`
	Search     string     `query:"search" maxLength:"256" doc:"Text in the ID, server UUID, hostname or serial number, ignoring case"`
	WithStatus bool       `query:"with_status" doc:"Include each node's health"`
}
