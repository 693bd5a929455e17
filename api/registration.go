package api

import (
	"context"
	"encoding/json"
	"time"
)

// RegistrationService manages registrations, the control plane's records of machines.
// Methods that take a server UUID return CodeNotFound if it is unknown, and
// CodeConflict if the registration's state does not allow the operation.
type RegistrationService interface {
	// Registrations returns one page of registrations, ordered by server UUID.
	Registrations(ctx context.Context, f RegistrationFilter) (Page[Registration], error)
	// Registration returns one registration.
	Registration(ctx context.Context, serverUUID string) (Registration, error)
	// RegistrationHistory returns one page of what happened to a machine, newest first. The history
	// outlives the registration. For a deleted machine, serverUUID may also be its last hostname or
	// serial number. A caller who may not read the audit log gets only the changes of state.
	RegistrationHistory(ctx context.Context, serverUUID string, f HistoryFilter) (Page[HistoryEntry], error)
	// ApproveCode approves the pending registration that has this approval code.
	ApproveCode(ctx context.Context, a CodeApproval) (Registration, error)
	// TransitionRegistration changes a registration's state by one of the events that take no input:
	// disable, cancel_setup, readmit or factory_reset. For readmit, the caller also needs the
	// permission ActExpunge. factory_reset is the same as calling ResetMachine without a restart.
	TransitionRegistration(ctx context.Context, serverUUID string, e Event) (Registration, error)
	// PlanReset returns what a factory reset would keep and lose, and how the machine can be restarted.
	PlanReset(ctx context.Context, serverUUID string) (ResetPlan, error)
	// ResetMachine performs a factory reset. To also restart the machine, pass the Restart method
	// that PlanReset returned; to leave it running, pass "". If the machine cannot be restarted by the
	// given method, nothing is changed.
	ResetMachine(ctx context.Context, serverUUID string, restart RestartMethod) (Registration, error)
	// DeleteRegistration deletes a registration. Deleting an unknown registration succeeds. If the
	// machine still has a node, that node is decommissioned, and confirm must be the machine's
	// serial number or UUID.
	DeleteRegistration(ctx context.Context, serverUUID, confirm string) error
}

// The operations of RegistrationService.
var (
	OpRegistrations = &Operation{
		Route: "GET /v1/registrations", Actions: []Action{ActRegistrationRead},
		ID: "list-registrations", Summary: "List registrations",
		Limited: LimitedFiltered,
	}
	OpRegistration = &Operation{
		Route: "GET /v1/registrations/{uuid}", Actions: []Action{ActRegistrationRead},
		ID: "get-registration", Summary: "Get a registration",
		Limited: LimitedToMachine,
	}
	OpRegistrationHistory = &Operation{
		Route: "GET /v1/registrations/{uuid}/history", Actions: []Action{ActRegistrationRead},
		ID: "get-registration-history", Summary: "List who did what to a machine and why, even if its registration was deleted",
		Limited: LimitedToMachine,
	}
	OpApproveCode = &Operation{
		Route: "POST /v1/approval-codes/approve", Actions: []Action{ActRegistrationApprove},
		ID: "approve-code", Summary: "Approve the pending registration that has this approval code",
	}
	OpTransitionRegistration = &Operation{
		Route: "POST /v1/registrations/{uuid}/{event}", Actions: []Action{ActRegistrationChange}, DryRun: true,
		ID:      "transition-registration",
		Summary: "Apply an event to a registration (cancel-setup, disable, readmit)",
		Custom:  true,
	}
	OpPlanReset = &Operation{
		Route: "GET /v1/registrations/{uuid}/factory-reset", Actions: []Action{ActRegistrationRead},
		ID: "plan-reset", Summary: "Get what a factory reset would keep and lose, and how the machine can be restarted",
	}
	OpResetMachine = &Operation{
		Route: "POST /v1/registrations/{uuid}/factory-reset", Actions: []Action{ActRegistrationChange}, DryRun: true,
		ID: "reset-machine", Summary: "Reset a machine for a new setup, and optionally restart it into enrollment",
		Params: Params{"restart": `query:"restart" enum:"bmc,agent" doc:"Restart the machine this way, which must be that of the plan"`},
	}
	OpDeleteRegistration = &Operation{
		Route: "DELETE /v1/registrations/{uuid}", Actions: []Action{ActRegistrationChange}, DryRun: true,
		ID: "delete-registration", Summary: "Delete a registration; succeeds if it does not exist",
		Params: Params{"confirm": `query:"confirm" maxLength:"512" doc:"The machine's serial number or UUID; required if it still has a node"`},
	}
)

// A CodeApproval approves a pending machine by the code that it displays.
type CodeApproval struct {
	Code       string `json:"code" doc:"The code that the machine displays: XXX-XXX"`
	ServerUUID string `json:"server_uuid,omitempty" maxLength:"64" doc:"If it is set, the code must belong to this machine"`
}

// RegistrationState is the control plane's level of trust in a machine. Clients must
// tolerate unknown states.
type RegistrationState string

const (
	Pending       RegistrationState = "pending"
	Approved      RegistrationState = "approved"
	Disabled      RegistrationState = "disabled"
	AwaitingSetup RegistrationState = "awaiting_setup"
	SettingUp     RegistrationState = "setting_up"
)

// RegistrationStates lists every state, in display order.
var RegistrationStates = []RegistrationState{Pending, Approved, Disabled, AwaitingSetup, SettingUp}

// A Registration is the control plane's record of one machine, keyed by the UUID that
// its hardware reports. It never contains secrets (approval code, poll token, keys).
type Registration struct {
	ServerUUID       string            `json:"server_uuid"`
	State            RegistrationState `json:"state"`
	Hostname         string            `json:"hostname,omitempty"`
	Manufacturer     string            `json:"manufacturer,omitempty"`
	Product          string            `json:"product,omitempty"`
	Serial           string            `json:"serial,omitempty"` // empty when the hardware has none or a placeholder
	MACs             []string          `json:"macs,omitempty"`   // as reported by the machine, in canonical form
	EnrollmentMethod EnrollmentMethod  `json:"enrollment_method"`
	NodeID           string            `json:"node_id,omitempty"`

	RegisteredAt time.Time  `json:"registered_at"`
	LastSeen     time.Time  `json:"last_seen"`
	ApprovedAt   *time.Time `json:"approved_at,omitempty"`
	RefreshedAt  *time.Time `json:"refreshed_at,omitempty"` // last authenticated refresh; an agent may skip a refresh that changes nothing

	ApprovalCodeExpires *time.Time `json:"approval_code_expires_at,omitempty"`
	BoundKeyID          string     `json:"bound_api_key_id,omitempty"`

	SetupAttempt   int64      `json:"setup_attempt,omitempty"`
	SetupDeadline  *time.Time `json:"setup_deadline,omitempty"`
	BundleTaken    bool       `json:"bundle_taken,omitempty"`
	OperationID    string     `json:"operation_id,omitempty"`
	LastSetupError string     `json:"last_setup_error,omitempty"`
	AssignedImage  *ImageRef  `json:"assigned_pi,omitempty"`
	DiskLayout     *SetupPlan `json:"disk_layout,omitempty"` // the approved setup plan
	// SetupPermit says how far a running setup has been allowed to go. In the response to cancel-setup, it
	// is that of the canceled setup: unless it is empty, the cancellation came too late to save the disks'
	// contents, and LastSetupError says what could no longer be stopped.
	SetupPermit SetupPermit `json:"setup_permit,omitempty"`

	// Booter is the booter through which the machine last announced itself.
	Booter string `json:"booter,omitempty"`
	// DisconnectReason explains why a machine that awaits setup is not connected to its booter.
	DisconnectReason string `json:"disconnect_reason,omitempty"`

	Disks      []Disk     `json:"disks,omitempty"`       // result of the disk survey
	SurveyedAt *time.Time `json:"surveyed_at,omitempty"` // when the disks were inspected; setup cannot be approved while it is nil
	// SurveyError is why the last disk survey since the machine booted has failed. The booter retries
	// the survey.
	SurveyError string `json:"survey_error,omitempty"`

	ConsolePort int    `json:"console_listen_port,omitempty"`
	ConsolePin  string `json:"console_tls_spki_sha256_hex,omitempty"`

	// EnrollmentOutcome predicts the result of enrolling a machine that is not yet in
	// the fleet.
	EnrollmentOutcome *EnrollmentOutcome `json:"enrollment_outcome,omitempty"`
	// Tombstone is set while the machine is locked out because it was expunged, that is, removed
	// from the fleet by force.
	Tombstone    *Expunged        `json:"tombstone,omitempty"`
	RootPassword *RootPasswordSet `json:"root_password,omitempty"`

	Warnings  []InventoryWarning `json:"warnings,omitempty"`
	Conflicts []Conflict         `json:"conflicts,omitempty"`
	Sysinfo   json.RawMessage    `json:"sysinfo,omitempty"` // the machine's description of itself, with secrets redacted
}

// A Conflict describes a second machine that reports the identity of a registered machine. The
// registered machine keeps its registration, and the second machine is blocked.
type Conflict struct {
	MAC    string    `json:"mac"`
	Serial string    `json:"serial,omitempty"`
	Source string    `json:"source,omitempty"` // network address of the other machine
	Reason string    `json:"reason"`
	At     time.Time `json:"at"`
}

// A RegistrationFilter selects registrations.
type RegistrationFilter struct {
	Paging
	State  RegistrationState `query:"state" enum:"pending,approved,disabled,awaiting_setup,setting_up" doc:"State"`
	Name   string            `query:"name" maxLength:"256" doc:"Hostname, serial number, MAC address, or prefix of the server UUID"`
	Search string            `query:"search" maxLength:"256" doc:"Text in the server UUID, hostname, serial number, product or a MAC address, ignoring case"`
}

// A Period is the time that a registration spent in one state.
type Period struct {
	State RegistrationState `json:"state,omitempty"` // empty if the registration was deleted or expired
	Since time.Time         `json:"since"`
	Until *time.Time        `json:"until,omitempty"` // nil for the current state
	// Event, By and Reason describe what started the period. Seq is the number of the audit entry
	// that records the event.
	Event  Event  `json:"event"`
	By     string `json:"by"`
	Reason string `json:"reason,omitempty"`
	Seq    int64  `json:"seq"`
}
