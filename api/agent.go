package api

import (
	"context"
	"encoding/json"
	"time"
)

// AgentService is the API that an agent calls to enroll and to report in with its agent key.
// See LinkService for the calls that use the node certificate.
type AgentService interface {
	// Register requests a claim code. It needs no credentials.
	Register(ctx context.Context, r RegisterRequest) (RegisterReply, error)
	// RegisterStatus waits up to wait for the registration to be approved. It needs only the poll
	// token.
	RegisterStatus(ctx context.Context, pollToken string, wait time.Duration) (RegisterStatus, error)
	// Enroll redeems an enrollment token. It needs no other credentials.
	Enroll(ctx context.Context, r EnrollRequest) (EnrollReply, error)
	// Refresh updates the machine's registration. It needs the machine's agent key.
	Refresh(ctx context.Context, r RefreshRequest) (Registration, error)
	// Heartbeat reports that the machine is alive. It needs the machine's agent key.
	Heartbeat(ctx context.Context, h Heartbeat) (HeartbeatReply, error)
	// ConfirmStopped reports that an expunged machine has stopped its work. It needs only the
	// revoked agent key, which no other call accepts.
	ConfirmStopped(ctx context.Context, c StopConfirmation) (StopReceipt, error)
	// ReportMachineErasure is the only call that an erasure key allows.
	ReportMachineErasure(ctx context.Context, r MachineErasureReport) (MachineErasureReceipt, error)
}

// A RegisterRequest starts enrollment by claim code. ConsolePort and ConsolePin must be
// set together or not at all.
type RegisterRequest struct {
	ServerUUID  string          `json:"server_uuid"`
	Hostname    string          `json:"hostname"`
	AdminIP     string          `json:"admin_ip,omitempty"`
	Sysinfo     json.RawMessage `json:"sysinfo"`
	ConsolePort int             `json:"console_listen_port,omitempty"`
	ConsolePin  string          `json:"console_tls_spki_sha256_hex,omitempty"`
}

// A RegisterReply carries the claim code for the operator and the poll token for the
// agent.
type RegisterReply struct {
	ServerUUID       string            `json:"server_uuid"`
	State            RegistrationState `json:"state"`
	ClaimCode        string            `json:"claim_code,omitempty"` // XXX-XXX
	ClaimCodeExpires *time.Time        `json:"claim_code_expires_at,omitempty"`
	PollToken        string            `json:"poll_token"`
}

// A RegisterStatus is the state of a pending registration. After approval it delivers
// the agent key exactly once.
type RegisterStatus struct {
	State  RegistrationState `json:"state"`
	APIKey string            `json:"api_key,omitempty"`
	// Delivered is set if the agent key was delivered earlier. An agent that sees it
	// has lost the key and must register again.
	Delivered bool `json:"delivered,omitempty"`
}

// A RefreshRequest replaces the control plane's information about an enrolled machine.
type RefreshRequest struct {
	Hostname string          `json:"hostname,omitempty"`
	Epoch    int64           `json:"setup_epoch,omitempty"` // number (epoch) of the setup attempt that created the agent's credential
	Sysinfo  json.RawMessage `json:"sysinfo,omitempty"`
	Disks    []Disk          `json:"disks,omitempty"`
	Version  string          `json:"version,omitempty"` // version of the agent
	// Warnings is known only inside the control plane, while it processes the request.
	Warnings []InventoryWarning `json:"-"`
}

// A Heartbeat reports that the machine is alive.
type Heartbeat struct {
	Version string `json:"version,omitempty"`
}

// A HeartbeatReply sets the delay before the next heartbeat.
type HeartbeatReply struct {
	NextSeconds int `json:"next_seconds"`
}
