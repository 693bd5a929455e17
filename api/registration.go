package api

import (
	"context"
	"encoding/json"
	"time"
)

// RegistrationService manages registrations. Methods that take a server UUID return
// CodeNotFound if it is unknown, and CodeConflict if the registration's state does not allow
// the operation.
type RegistrationService interface {
	// Registrations returns one page of registrations, ordered by server UUID.
	Registrations(ctx context.Context, f RegistrationFilter) ([]Registration, error)
	// Registration returns one registration.
	Registration(ctx context.Context, serverUUID string) (Registration, error)
	// RegistrationHistory returns the states a machine has been in, oldest first. The history
	// outlives the registration.
	RegistrationHistory(ctx context.Context, serverUUID string) ([]Period, error)
	// ApproveCode approves the pending registration that has this claim code.
	ApproveCode(ctx context.Context, code string) (Registration, error)
	// ApproveMachine is like ApproveCode, but succeeds only if the code belongs to this machine.
	ApproveMachine(ctx context.Context, serverUUID, code string) (Registration, error)
	// TransitionRegistration applies an operator event that takes no input: disable,
	// factory_reset, cancel_setup or readmit.
	TransitionRegistration(ctx context.Context, serverUUID string, e Event) (Registration, error)
	// DeleteRegistration deletes a registration. Deleting an unknown one succeeds.
	DeleteRegistration(ctx context.Context, serverUUID string) error
}

// RegistrationState says how far the control plane knows and trusts one
// machine. Clients keep a fallback for a state they do not know.
type RegistrationState string

const (
	Pending       RegistrationState = "pending"
	Approved      RegistrationState = "approved"
	Disabled      RegistrationState = "disabled"
	AwaitingSetup RegistrationState = "awaiting_setup"
	SettingUp     RegistrationState = "setting_up"
)

// RegistrationStates lists every state, in the order in which people should
// read them.
var RegistrationStates = []RegistrationState{Pending, Approved, Disabled, AwaitingSetup, SettingUp}

// A Registration is what the control plane knows of one machine by the UUID
// that its hardware reports. Secrets (claim code, poll token, keys) are never
// part of it.
type Registration struct {
	ServerUUID       string            `json:"server_uuid"`
	State            RegistrationState `json:"state"`
	Hostname         string            `json:"hostname,omitempty"`
	Manufacturer     string            `json:"manufacturer,omitempty"`
	Product          string            `json:"product,omitempty"`
	Serial           string            `json:"serial,omitempty"`  // empty when the hardware has none or a placeholder
	MACs             []string          `json:"macs,omitempty"`    // canonical, as the machine reported them
	EnrollmentMethod EnrollmentMethod  `json:"enrollment_method"` // how it came in
	NodeID           string            `json:"node_id,omitempty"`

	RegisteredAt time.Time  `json:"registered_at"`
	LastSeen     time.Time  `json:"last_seen"`
	ApprovedAt   *time.Time `json:"approved_at,omitempty"`
	RefreshedAt  *time.Time `json:"refreshed_at,omitempty"` // the host itself authenticated, last time

	ClaimCodeExpires *time.Time `json:"claim_code_expires_at,omitempty"`
	BoundKeyID       string     `json:"bound_api_key_id,omitempty"`

	SetupEpoch     int64      `json:"setup_epoch,omitempty"`
	SetupDeadline  *time.Time `json:"setup_deadline,omitempty"`
	BundleTaken    bool       `json:"bundle_taken,omitempty"`
	OperationID    string     `json:"operation_id,omitempty"`
	LastSetupError string     `json:"last_setup_error,omitempty"`
	AssignedImage  *ImageRef  `json:"assigned_pi,omitempty"`
	DiskLayout     *SetupPlan `json:"disk_layout,omitempty"` // what was approved

	// DisconnectReason says why a machine that is to be set up is not on the boot bus.
	DisconnectReason string `json:"disconnect_reason,omitempty"`

	Disks      []Disk     `json:"disks,omitempty"`       // as surveyed over the bus
	SurveyedAt *time.Time `json:"surveyed_at,omitempty"` // nil: no approval can be offered yet

	ConsolePort int    `json:"console_listen_port,omitempty"`
	ConsolePin  string `json:"console_tls_spki_sha256_hex,omitempty"`

	// EnrollmentOutcome says as what node a machine that is not in would come in.
	EnrollmentOutcome *EnrollmentOutcome `json:"enrollment_outcome,omitempty"`
	// Tombstone is set while the machine is kept out because it was expunged.
	Tombstone    *Expunged        `json:"tombstone,omitempty"`
	RootPassword *RootPasswordSet `json:"root_password,omitempty"`

	Conflicts []Conflict      `json:"conflicts,omitempty"`
	Sysinfo   json.RawMessage `json:"sysinfo,omitempty"` // redacted
}

// A Conflict is another live machine that claims this one's identity. The
// newcomer waits; the incumbent keeps its place.
type Conflict struct {
	MAC    string    `json:"mac"`
	Serial string    `json:"serial,omitempty"`
	Source string    `json:"source,omitempty"` // address it spoke from
	Reason string    `json:"reason"`
	At     time.Time `json:"at"`
}

// A RegistrationFilter with a zero field does not filter by it. Lists come
// ordered by server UUID; After is the last one of the page before.
type RegistrationFilter struct {
	State RegistrationState
	After string
	Limit int // 0: 1000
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
