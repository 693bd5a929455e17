package api

import (
	"context"
	"encoding/json"
	"time"
)

// EnrollmentService manages the two ways to admit machines in advance: enrollment
// windows (limited periods of admission) and single-use tokens. Only an admin operator,
// not an API key, may open a window or issue a token.
type EnrollmentService interface {
	// Window returns the state of an enrollment window. A window that was never opened
	// is reported as closed.
	Window(ctx context.Context, kind WindowKind) (Window, error)
	// OpenWindow opens an enrollment window, replacing an open window of the same kind.
	OpenWindow(ctx context.Context, kind WindowKind, n OpenWindowRequest) (Window, error)
	// CloseWindow closes an enrollment window. Closing a closed window succeeds.
	CloseWindow(ctx context.Context, kind WindowKind) error
	// EnrollmentTokens returns one page of issued tokens, newest first, without secrets.
	EnrollmentTokens(ctx context.Context, f EnrollmentTokenFilter) (Page[EnrollmentToken], error)
	// IssueEnrollmentToken creates a single-use token. Only this response contains the secret.
	IssueEnrollmentToken(ctx context.Context, n IssueEnrollmentTokenRequest) (IssuedEnrollmentToken, error)
	// RevokeEnrollmentToken revokes an unused token.
	RevokeEnrollmentToken(ctx context.Context, id string) error
}

// The operations of EnrollmentService.
var (
	OpWindow = &Operation{
		Route: "GET /v1/enrollment-windows/{kind}", Actions: []Action{ActEnrollmentRead},
		ID: "get-window", Summary: "Get the state of an enrollment window",
		Params: Params{"kind": windowKindParam},
	}
	OpOpenWindow = &Operation{
		Route: "POST /v1/enrollment-windows/{kind}", Actions: []Action{ActEnrollmentChange},
		ID: "open-window", Summary: "Open an enrollment window for up to a day, replacing an open one",
		Params: Params{"kind": windowKindParam},
	}
	OpCloseWindow = &Operation{
		Route: "DELETE /v1/enrollment-windows/{kind}", Actions: []Action{ActEnrollmentChange},
		ID: "close-window", Summary: "Close an enrollment window; succeeds if it is already closed",
		Params: Params{"kind": windowKindParam},
	}
	OpEnrollmentTokens = &Operation{
		Route: "GET /v1/enrollment-tokens", Actions: []Action{ActEnrollmentRead},
		ID: "list-enrollment-tokens", Summary: "List enrollment tokens, without their secrets",
	}
	OpIssueEnrollmentToken = &Operation{
		Route: "POST /v1/enrollment-tokens", Actions: []Action{ActEnrollmentChange},
		ID: "issue-enrollment-token", Summary: "Issue an enrollment token; it is returned only once",
		Status: 201,
	}
	OpRevokeEnrollmentToken = &Operation{
		Route: "DELETE /v1/enrollment-tokens/{id}", Actions: []Action{ActEnrollmentChange}, DryRun: true,
		ID: "revoke-enrollment-token", Summary: "Revoke an unused enrollment token",
	}
)

const windowKindParam = `path:"kind" enum:"auto-approve,enrollment"`

// EnrollmentMethod is the way in which a registration was created.
type EnrollmentMethod string

const (
	EnrollByNetboot      EnrollmentMethod = "netboot"
	EnrollByApprovalCode EnrollmentMethod = "code"
	EnrollByWindow       EnrollmentMethod = "window" // an auto-approve window
	EnrollByToken        EnrollmentMethod = "token"  // an enrollment token
)

// EnrollmentMethods lists every method.
var EnrollmentMethods = []EnrollmentMethod{EnrollByNetboot, EnrollByApprovalCode, EnrollByWindow, EnrollByToken}

// WindowKind selects which machines an enrollment window admits.
type WindowKind string

const (
	// AutoApproveWindow approves self-registering machines without a code.
	AutoApproveWindow WindowKind = "auto-approve"
	// EnrollmentWindow lets new machines boot from the network and register even though the boot
	// policy's auto_enroll setting is off. The machines still need an operator's approval.
	EnrollmentWindow WindowKind = "enrollment"
)

// WindowKinds lists every kind.
var WindowKinds = []WindowKind{AutoApproveWindow, EnrollmentWindow}

// MaxWindowDuration is the longest time an enrollment window stays open. A request for a longer
// window gets this duration.
const MaxWindowDuration = 24 * time.Hour

// MaxWindowCount is the highest limit on the number of machines that an enrollment window admits.
const MaxWindowCount = 1_000_000

// An OpenWindowRequest opens an enrollment window for Duration seconds. If Count is
// set, the window also closes after admitting that many machines.
type OpenWindowRequest struct {
	Duration int  `json:"duration_seconds"`
	Count    *int `json:"count,omitempty"`
}

// A Window is a period during which new machines are admitted. It describes the open window of a
// kind or, if there is none, how the last window of that kind ended.
type Window struct {
	Kind     WindowKind `json:"kind"`
	Open     bool       `json:"open"`
	OpenedBy string     `json:"opened_by,omitempty"`
	OpenedAt *time.Time `json:"opened_at,omitempty"`
	ClosesAt *time.Time `json:"closes_at,omitempty"`
	// Duration is the number of seconds for which the window was opened. Clamped is set if the
	// operator asked for more than MaxWindowDuration, and the duration was cut to that limit.
	Duration  int         `json:"duration_seconds,omitempty"`
	Clamped   bool        `json:"clamped,omitempty"`
	Count     *int        `json:"count,omitempty"`     // the most machines to admit; nil means unlimited
	Remaining *int        `json:"remaining,omitempty"` // how many more machines may be admitted
	Used      int         `json:"used,omitempty"`      // number of machines admitted
	Ended     WindowEnded `json:"ended,omitempty"`     // why the window closed; empty while it is open
	EndedAt   *time.Time  `json:"ended_at,omitempty"`
}

// WindowEnded is the reason why an enrollment window closed.
type WindowEnded string

const (
	WindowClosed  WindowEnded = "closed"  // by an operator
	WindowExpired WindowEnded = "expired" // its duration elapsed
	WindowUsedUp  WindowEnded = "used_up" // it admitted as many machines as Window.Count allows
)

// Enrollment token lifetimes.
const (
	DefaultEnrollmentTokenTTL = time.Hour
	MaxEnrollmentTokenTTL     = 30 * 24 * time.Hour
	// EnrollmentRetryWindow is how long the machine that redeemed a token may repeat
	// its EnrollRequest, in case the response was lost.
	EnrollmentRetryWindow = 10 * time.Minute
)

// TokenState is the state of an enrollment token.
type TokenState string

const (
	TokenUnused  TokenState = "unused"
	TokenUsed    TokenState = "used"
	TokenExpired TokenState = "expired"
	TokenRevoked TokenState = "revoked"
)

// An IssueEnrollmentTokenRequest describes a new token. If AsNode names a live node, the machine
// that redeems the token becomes that node, and the node's old key is revoked. If the redeeming
// machine is different hardware, the node's previous machine is removed.
type IssueEnrollmentTokenRequest struct {
	Comment   string `json:"comment,omitempty"`
	ExpiresIn int    `json:"expires_in_seconds,omitempty"` // 0 means one hour
	AsNode    string `json:"as_node,omitempty"`
	// ConfirmOff is the operator's assurance that the machine that has been the node AsNode so far is
	// powered off. It is required if different hardware is to take over the node, and the node has a
	// placement that must never run on two machines at once.
	ConfirmOff bool `json:"confirm_off,omitempty"`
}

// An EnrollmentToken describes a token without revealing its secret.
type EnrollmentToken struct {
	ID        string     `json:"id"`
	State     TokenState `json:"state"`
	Comment   string     `json:"comment,omitempty"`
	AsNode    string     `json:"as_node,omitempty"`
	CreatedAt time.Time  `json:"created_at"`
	CreatedBy string     `json:"created_by"`
	ExpiresAt time.Time  `json:"expires_at"`
	UsedAt    *time.Time `json:"used_at,omitempty"`
	UsedBy    string     `json:"used_by,omitempty"` // server UUID of the machine that redeemed it
	RevokedAt *time.Time `json:"revoked_at,omitempty"`
	RevokedBy string     `json:"revoked_by,omitempty"`
}

// An IssuedEnrollmentToken includes the token itself, which cannot be retrieved again.
// If the token names a node, EnrollmentOutcome predicts the result of redeeming it.
type IssuedEnrollmentToken struct {
	EnrollmentToken
	Token             string             `json:"token"`
	EnrollmentOutcome *EnrollmentOutcome `json:"enrollment_outcome,omitempty"`
}

// EnrollmentOutcome describes whether a machine enrolls as a new node, returns as its
// former node, or is rejected.
type EnrollmentOutcome struct {
	Outcome string `json:"outcome"` // new_node, same_node, replaces_hardware, refused_live, refused_expunged
	NodeID  string `json:"node_id,omitempty"`
	// Reason explains Outcome to a person. For a rejection it also says what the operator can do.
	Reason string `json:"why"`
	// DroppedLabels lists, as KEY=VALUE words, the labels that the machine had as a former node and
	// does not get back. Only the disk setup of a network-booted machine offers to restore old labels;
	// enrollment by token, window or approval code drops them. The field is left empty in responses
	// that list registrations.
	DroppedLabels string `json:"dropped_labels,omitempty"`
}

// An EnrollRequest redeems an enrollment token. Nonce is random for each enrollment,
// and is reused when retrying after a lost response.
type EnrollRequest struct {
	TokenID     string          `json:"token_id"`
	Secret      string          `json:"secret"`
	Nonce       string          `json:"nonce"` // 32 hex digits
	ServerUUID  string          `json:"server_uuid"`
	Hostname    string          `json:"hostname,omitempty"`
	AdminIP     string          `json:"admin_ip,omitempty"`
	Sysinfo     json.RawMessage `json:"sysinfo"`
	ConsolePort int             `json:"console_listen_port,omitempty"`
	ConsolePin  string          `json:"console_tls_spki_sha256_hex,omitempty"`
}

// An EnrollReply is the response to an EnrollRequest. It carries the API key for the machine's agent.
// The control plane creates that key in the transaction that enrolls the machine, and does not store
// the key's secret.
type EnrollReply struct {
	ServerUUID        string             `json:"server_uuid"`
	State             RegistrationState  `json:"state"`
	NodeID            string             `json:"node_id"`
	APIKey            string             `json:"api_key"`
	EnrollmentOutcome EnrollmentOutcome  `json:"comes_as"`
	Warnings          []InventoryWarning `json:"warnings,omitempty"`
}

// An EnrollmentTokenFilter selects enrollment tokens.
type EnrollmentTokenFilter struct {
	Paging
	State  TokenState `query:"state" enum:"unused,used,expired,revoked" doc:"State"`
	Search string     `query:"search" maxLength:"256" doc:"Text in the ID or comment, ignoring case"`
}
