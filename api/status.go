package api

import (
	"context"
	"time"

	"muster.internal/api/module"
)

// StatusService summarizes the fleet for people. Its results come from a read cache, and say how
// recent they are. Use a result to choose which machines to change only if the request set
// MachineViewFilter.Current.
//
// In a fleet of up to 1,000 machines, a result reflects every completed request. In a larger fleet,
// a result reflects operators' changes to individual machines that are already in the cache, and
// may lag other changes by up to a minute. An overloaded control plane treats every fleet as large,
// and may lag by more.
type StatusService interface {
	// FleetStatus returns the fleet's counts, its capacity and what needs attention.
	FleetStatus(ctx context.Context, f StatusFilter) (FleetStatus, error)
	// MachineViews returns one page of servers.
	MachineViews(ctx context.Context, f MachineViewFilter) (MachineViewPage, error)
	// MachineView returns one server with all its records. ref is a MachineView.ID, a prefix of a
	// machine ID or UUID, a UUID, a node ID, a name, a serial number, a MAC address or an IP
	// address.
	//
	// A full ID always selects its own server. Any other ref that matches several machines gives
	// CodeInvalid. Several matching records may describe the same machine, as when a newly seen
	// machine is in conflict with a node because it reports the node's serial number. MachineView
	// then prefers the node's record, and next the record of the conflicting machine.
	MachineView(ctx context.Context, ref string) (MachineDetail, error)
}

// The operations of StatusService.
var (
	OpFleetStatus = &Operation{
		Route: "GET /v1/status", Actions: []Action{ActNodeRead},
		ID: "get-status", Summary: "Summarize the fleet and list what needs attention",
		Limited: LimitedFiltered,
	}
	OpMachineViews = &Operation{
		Route: "GET /v1/machine-views", Actions: []Action{ActMachineRead},
		ID: "list-machine-views", Summary: "List servers, each joined from its registration, boot records and node",
		Limited: LimitedFiltered,
	}
	OpMachineView = &Operation{
		Route: "GET /v1/machine-views/{ref}", Actions: []Action{ActMachineRead},
		ID: "get-machine-view", Summary: "Get a server with all its records",
		Params: Params{
			"ref": `path:"ref" maxLength:"512" doc:"ID, UUID, node ID, name, serial number, MAC address or IP address"`,
		},
		Limited: LimitedFiltered,
	}
)

// MaxStatusItems is the most attention items of each kind that a FleetStatus lists, so that one
// outage does not hide other problems. It also limits the lists of installs and rollouts. Modules
// that are down are exempt, and all listed.
const MaxStatusItems = 10

// A StatusFilter selects the contents of a FleetStatus.
type StatusFilter struct {
	// All lifts the limit of MaxStatusItems.
	All bool `query:"all" doc:"List every attention item, install and rollout, instead of 10 of each kind"`
}

// A FleetStatus is a summary of the fleet. Its maps omit counts of zero.
type FleetStatus struct {
	// AsOf is when the data was read. Every earlier change is included.
	AsOf time.Time `json:"as_of"`
	// PlannedAt is when the answering replica of musterd last ran the planner. The changes that the
	// planner then refused or postponed are listed in Attention. It is zero if the planner has not run.
	PlannedAt time.Time `json:"planned_at,omitzero"`

	Machines map[string]int `json:"machines"` // by MachineStatus
	// Nodes counts the connected and the disconnected nodes, except for decommissioned and
	// expunged ones.
	Nodes map[string]int `json:"nodes"`
	// Disks counts the adopted disks that are in_service, missing, in graceful_remove or
	// expunged, except for decommissioned ones.
	Disks map[string]int `json:"disks"`
	// Placements and PlacementHealth count the placements that have not ended. The keys of
	// Placements are PlacementState values, and those of PlacementHealth are HealthStatus values.
	Placements      map[string]int          `json:"placements"`
	PlacementHealth map[string]int          `json:"placement_health"`
	Booters         map[string]int          `json:"booters"` // running, offline, silent or stopped
	Modules         map[string]ModuleStatus `json:"modules"` // desired modules, by name
	Capacity        FleetCapacity           `json:"capacity"`

	// Attention lists what needs a person, most urgent first. AttentionTotals counts the items
	// by AttentionKind, including those that were left out.
	Attention       []AttentionItem `json:"attention"`
	AttentionTotals map[string]int  `json:"attention_totals"`

	Installs     []InstallStatus `json:"installs"` // running setups, oldest first
	InstallTotal int             `json:"install_total"`
	Jobs         []NodeJob       `json:"jobs,omitempty"` // the agents' slow changes, oldest first
	JobTotal     int             `json:"job_total,omitempty"`
	// Rollouts lists the rollouts that have not ended, newest first, without their lists of
	// nodes. RolloutTotals counts them by RolloutState.
	Rollouts      []Rollout      `json:"rollouts"`
	RolloutTotals map[string]int `json:"rollout_totals"`
}

// FleetCapacity is the CPU, memory and pool space of the nodes that FleetStatus.Nodes counts.
type FleetCapacity struct {
	Total     module.Capacity `json:"total"`
	Reserved  module.Capacity `json:"reserved"`  // what operators have set aside; see Node.Reservoir
	Allocated module.Capacity `json:"allocated"` // requested by placements
}

// An InstallStatus is the progress of a running setup.
type InstallStatus struct {
	Machine     string    `json:"machine"` // MachineView.ID
	Name        string    `json:"name"`
	ServerUUID  string    `json:"server_uuid"`
	OperationID string    `json:"operation_id"`
	StartedAt   time.Time `json:"started_at"`
	Step        string    `json:"step,omitempty"`
	StepText    string    `json:"step_text,omitempty"`
	Percent     int       `json:"percent"`
}

// A NodeJob is a Job, and the machine on which it runs.
type NodeJob struct {
	Machine string `json:"machine"` // MachineView.ID
	Name    string `json:"name"`
	Job
}

// An AttentionItem is a problem or a decision that needs a person.
type AttentionItem struct {
	Kind     AttentionKind `json:"kind"`
	Severity Severity      `json:"severity"`
	Subject  string        `json:"subject"` // for display, such as "node web1"
	Object   ObjectRef     `json:"object"`
	// Machine is the ID of the MachineView that the item concerns, if there is one.
	Machine string `json:"machine,omitempty"`
	Message string `json:"message"`
	Command string `json:"command"` // what to run next
	// CausedBy is set if the item is only a consequence of another. It is the Object of that item,
	// whose kind is AttentionNodeDisconnected, AttentionRolloutHalted or AttentionPlacementUnhealthy.
	CausedBy ObjectRef `json:"caused_by,omitzero"`
	// Approval is set if Command approves the machine. It is the event that Command applies:
	// approve or approve_setup.
	Approval Event `json:"approval,omitempty"`
	// BurnIn is the state of the machine's hardware stress test. It is set only if that test keeps
	// the machine from being approved.
	BurnIn BurnInState `json:"burn_in,omitempty"`
	// ClockSkewSeconds is set for AttentionClockSkew. It is how far the clock of the node or booter
	// is ahead of the control plane's clock.
	ClockSkewSeconds int64 `json:"clock_skew_seconds,omitempty"`
}

// An ObjectRef identifies the subject of an attention item.
type ObjectRef struct {
	Kind RefKind `json:"kind"`
	ID   string  `json:"id,omitempty"`
}

// RefKind is the type of object that an ObjectRef identifies.
type RefKind string

const (
	RefMachine      RefKind = "machine" // by MachineView.ID
	RefNode         RefKind = "node"
	RefDisk         RefKind = "disk"
	RefErasure      RefKind = "erasure"
	RefPlacement    RefKind = "placement"
	RefModule       RefKind = "module" // by name
	RefRollout      RefKind = "rollout"
	RefBooter       RefKind = "booter"        // by name
	RefWebhook      RefKind = "webhook"       // by name
	RefSecret       RefKind = "secret"        // by name
	RefQuorum       RefKind = "quorum"        // by name
	RefBootRecord   RefKind = "boot_record"   // by MAC address
	RefBootPolicy   RefKind = "boot_policy"   // has no ID
	RefControlPlane RefKind = "control_plane" // the answering replica; has no ID
	RefImage        RefKind = "image"         // by digest
	RefSoftware     RefKind = "software"      // the software of some nodes; the ID is a selector that matches them
	RefPlanner      RefKind = "planner"       // has no ID
)

// Severity is the urgency of an attention item.
type Severity string

const (
	SeverityCritical Severity = "critical" // a service is impaired or data is at risk
	SeverityWarning  Severity = "warning"  // something failed or cannot proceed
	SeverityInfo     Severity = "info"     // a decision is pending
)

// AttentionKind is the cause of an attention item.
type AttentionKind string

const (
	AttentionModuleDown         AttentionKind = "module_down"
	AttentionRecovery           AttentionKind = "recovery_mode"
	AttentionNodesHeld          AttentionKind = "nodes_held"
	AttentionFenceWaiting       AttentionKind = "fence_waiting"
	AttentionMasterKeyExposed   AttentionKind = "master_key_exposed"
	AttentionSecretExposed      AttentionKind = "secret_exposed"
	AttentionBelowMinimum       AttentionKind = "below_minimum"
	AttentionModuleError        AttentionKind = "module_error"
	AttentionModuleWarning      AttentionKind = "module_warning"
	AttentionGuestLost          AttentionKind = "guest_lost"
	AttentionGuestStuck         AttentionKind = "guest_stuck"
	AttentionPoolUnhealthy      AttentionKind = "pool_unhealthy"
	AttentionDiskMissing        AttentionKind = "disk_missing"
	AttentionDiskFailing        AttentionKind = "disk_failing"
	AttentionUnusedDiskFailing  AttentionKind = "unused_disk_failing"
	AttentionDiskWarning        AttentionKind = "disk_warning"
	AttentionScrubOverdue       AttentionKind = "scrub_overdue"
	AttentionHardwareCritical   AttentionKind = "hardware_critical"
	AttentionHardwareWarning    AttentionKind = "hardware_warning"
	AttentionFaultyLimit        AttentionKind = "faulty_limit"
	AttentionDisksLocked        AttentionKind = "disks_locked"
	AttentionQuorumAtRisk       AttentionKind = "quorum_at_risk"
	AttentionQuorumWaiting      AttentionKind = "quorum_waiting"
	AttentionRevocationOverdue  AttentionKind = "revocation_overdue"
	AttentionRolloutHalted      AttentionKind = "rollout_halted"
	AttentionBooterDown         AttentionKind = "booter_down"
	AttentionNodeDisconnected   AttentionKind = "node_disconnected"
	AttentionPlacementUnhealthy AttentionKind = "placement_unhealthy"
	AttentionModuleReturning    AttentionKind = "module_returning"
	AttentionApplyFailed        AttentionKind = "apply_failed"
	AttentionRecurringDrift     AttentionKind = "recurring_drift"
	AttentionDeliveryFailed     AttentionKind = "delivery_failed"
	AttentionSetupFailed        AttentionKind = "setup_failed"
	AttentionErasureFailed      AttentionKind = "erasure_failed"
	AttentionConflict           AttentionKind = "conflict"
	AttentionNameReported       AttentionKind = "name_reported"
	AttentionPlacementOverdue   AttentionKind = "placement_overdue"
	AttentionPlacementFlapping  AttentionKind = "placement_flapping"
	AttentionSpreadLost         AttentionKind = "spread_lost"
	AttentionPlanWaiting        AttentionKind = "plan_waiting"
	AttentionBooterError        AttentionKind = "booter_error"
	AttentionCannotBoot         AttentionKind = "cannot_boot"
	AttentionBootLoop           AttentionKind = "boot_loop"
	AttentionBootLimit          AttentionKind = "boot_limit"
	AttentionNoEnrollmentImage  AttentionKind = "no_enrollment_image"
	AttentionRolloutStalled     AttentionKind = "rollout_stalled"
	AttentionHandOverStalled    AttentionKind = "hand_over_stalled"
	AttentionPlanningStopped    AttentionKind = "planning_stopped"
	AttentionPlanRefused        AttentionKind = "plan_refused"
	AttentionModuleRolledBack   AttentionKind = "module_rolled_back"
	AttentionAccessWithheld     AttentionKind = "access_withheld"
	AttentionSecurityUpdates    AttentionKind = "security_updates"
	AttentionUpdatesUnknown     AttentionKind = "updates_unknown"
	AttentionNoSecuritySource   AttentionKind = "no_security_source"
	AttentionAutomaticUpdates   AttentionKind = "automatic_updates"
	AttentionImageOutdated      AttentionKind = "image_outdated"
	AttentionRebootNeeded       AttentionKind = "reboot_needed"
	AttentionUnrequestedReboot  AttentionKind = "unrequested_reboot"
	AttentionLabelsLost         AttentionKind = "labels_lost"
	AttentionAgentRolledBack    AttentionKind = "agent_rolled_back"
	AttentionBehind             AttentionKind = "control_plane_behind"
	AttentionStorageFull        AttentionKind = "storage_full"
	AttentionStorageLow         AttentionKind = "storage_low"
	AttentionPatchMissed        AttentionKind = "patch_missed"
	AttentionClockImplausible   AttentionKind = "clock_implausible"
	AttentionClockStepped       AttentionKind = "clock_stepped"
	AttentionClockSkew          AttentionKind = "clock_skew"
	AttentionWebhookFailing     AttentionKind = "webhook_failing"
	AttentionAwaitingApproval   AttentionKind = "awaiting_approval"
	AttentionConfigPaused       AttentionKind = "config_paused"
	AttentionRolloutPaused      AttentionKind = "rollout_paused"
	AttentionDrainWaiting       AttentionKind = "drain_waiting"
	AttentionDataWaiting        AttentionKind = "data_waiting"
	AttentionDataLeftBehind     AttentionKind = "data_left_behind"
	AttentionHardwareDiffers    AttentionKind = "hardware_differs"
	AttentionGuestStopped       AttentionKind = "guest_stopped"
	AttentionJobSlow            AttentionKind = "job_slow"
	AttentionForgetPending      AttentionKind = "forget_pending"
)

// AttentionKinds lists every kind, most urgent first.
var AttentionKinds = []AttentionKind{
	AttentionModuleDown, AttentionStorageFull, AttentionRecovery, AttentionNodesHeld,
	AttentionFenceWaiting, AttentionRevocationOverdue, AttentionGuestLost, AttentionModuleError,
	AttentionBelowMinimum, AttentionPoolUnhealthy, AttentionDiskMissing, AttentionDiskFailing,
	AttentionDisksLocked, AttentionQuorumAtRisk, AttentionRolloutHalted, AttentionBooterDown,
	AttentionHardwareCritical, AttentionFaultyLimit, AttentionBehind, AttentionClockImplausible,
	AttentionStorageLow, AttentionMasterKeyExposed, AttentionSecretExposed, AttentionNodeDisconnected,
	AttentionPlacementUnhealthy, AttentionModuleReturning, AttentionApplyFailed, AttentionDeliveryFailed,
	AttentionSetupFailed, AttentionModuleWarning, AttentionErasureFailed, AttentionUnusedDiskFailing,
	AttentionConflict, AttentionNameReported, AttentionDiskWarning, AttentionScrubOverdue,
	AttentionPlacementOverdue, AttentionPlacementFlapping, AttentionSpreadLost, AttentionPlanWaiting,
	AttentionBooterError, AttentionCannotBoot, AttentionBootLoop, AttentionBootLimit,
	AttentionNoEnrollmentImage, AttentionRolloutStalled, AttentionHandOverStalled, AttentionGuestStuck,
	AttentionDataWaiting, AttentionHardwareWarning, AttentionPatchMissed, AttentionPlanningStopped,
	AttentionPlanRefused, AttentionQuorumWaiting, AttentionAgentRolledBack, AttentionClockStepped,
	AttentionClockSkew, AttentionWebhookFailing, AttentionModuleRolledBack, AttentionAccessWithheld,
	AttentionRecurringDrift, AttentionLabelsLost, AttentionSecurityUpdates, AttentionUpdatesUnknown, AttentionNoSecuritySource,
	AttentionAutomaticUpdates, AttentionRebootNeeded, AttentionImageOutdated, AttentionAwaitingApproval,
	AttentionRolloutPaused, AttentionDrainWaiting, AttentionForgetPending, AttentionDataLeftBehind,
	AttentionConfigPaused, AttentionGuestStopped, AttentionJobSlow, AttentionUnrequestedReboot, AttentionHardwareDiffers,
}

// Severity returns the severity of the items of this kind.
func (k AttentionKind) Severity() Severity {
	switch k {
	case AttentionRecovery, AttentionNodesHeld, AttentionFenceWaiting, AttentionBelowMinimum,
		AttentionPoolUnhealthy, AttentionDiskMissing, AttentionDiskFailing, AttentionDisksLocked,
		AttentionQuorumAtRisk, AttentionRolloutHalted, AttentionBooterDown, AttentionRevocationOverdue,
		AttentionGuestLost, AttentionModuleError, AttentionHardwareCritical, AttentionFaultyLimit,
		AttentionStorageFull, AttentionModuleDown:
		return SeverityCritical
	case AttentionAwaitingApproval, AttentionRolloutPaused, AttentionDrainWaiting, AttentionForgetPending,
		AttentionDataLeftBehind, AttentionConfigPaused, AttentionGuestStopped, AttentionJobSlow, AttentionHardwareDiffers,
		AttentionUnrequestedReboot:
		return SeverityInfo
	}
	return SeverityWarning
}
