package api

import (
	"context"
	"encoding/json"
	"time"
)

// AgentService is the API that an agent calls to enroll and to report in with its agent key.
// See LinkService for the calls that use the node certificate.
type AgentService interface {
	// Register requests an approval code, with which an operator can admit the machine. It needs no
	// credentials.
	Register(ctx context.Context, r RegisterRequest) (RegisterReply, error)
	// RegisterStatus waits up to wait for the registration to be approved. Its only credential is
	// the poll token that Register returned.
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
	// ReportMachineErasure is called by a machine that has booted to erase its disks. It asks which
	// disks to erase, or reports on one of them. It needs the machine's erasure key, which no other
	// call accepts.
	ReportMachineErasure(ctx context.Context, r MachineErasureReport) (MachineErasureReceipt, error)
}

// The operations of AgentService.
var (
	OpRegister = &Operation{
		Route: "POST /v1/agent/register", Actions: []Action{ActRegister},
		ID: "register", Summary: "Register a machine and get an approval code",
		Limits: Limits{Body: DefaultBodyLimit, Stores: storesUnapproved},
	}
	// The client does not retry OpRegisterStatus by itself, because a lost response may have held
	// the agent key, which is delivered only once.
	OpRegisterStatus = &Operation{
		Route: "GET /v1/agent/register/status", Actions: []Action{ActRegister},
		ID: "register-status", Summary: "Wait for approval; the agent key is returned only once",
		LongPoll: true, Retry: RetryNever, Limits: Limits{Stores: "one key, after approval"},
		Params: Params{
			"pollToken": `query:"poll_token" required:"true" maxLength:"64"`,
			"wait":      `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for approval"`,
		},
	}
	// The client does not retry OpEnroll by itself after a lost response. The caller should repeat
	// the request with the same EnrollRequest.Nonce, so that the used token is accepted again.
	OpEnroll = &Operation{
		Route: "POST /v1/agent/enroll", Actions: []Action{ActRegister},
		ID: "enroll", Summary: "Redeem an enrollment token for an agent key",
		Limits: Limits{Body: DefaultBodyLimit, Stores: "one machine for each token"},
	}
	OpRefresh = &Operation{
		Route: "POST /v1/agent/refresh", Actions: []Action{ActRefresh},
		ID: "refresh", Summary: "Update an enrolled machine's registration",
		Lenient: true,
		Limits: Limits{
			Body: SysinfoBodyLimit, Values: hardwareValues, Queue: NodeQueue,
			Stores: "the newest sysinfo and 50 inventories",
		},
	}
	OpHeartbeat = &Operation{
		Route: "POST /v1/agent/heartbeat", Actions: []Action{ActHeartbeat},
		ID: "heartbeat", Summary: "Report that the machine is alive",
		Limits: Limits{Body: SmallBodyLimit, Stores: "the time"},
	}
	OpConfirmStopped = &Operation{
		Route: "POST /v1/agent/stopped", Actions: []Action{ActRegister},
		ID: "confirm-stopped", Summary: "Confirm, with its revoked key, that an expunged machine has stopped its work",
		Limits: Limits{Body: SmallBodyLimit, Stores: "one audit entry for each expunged node"},
	}
	OpReportMachineErasure = &Operation{
		Route: "POST /v1/agent/erasure", Actions: []Action{ActRegister},
		ID: "report-machine-erasure", Summary: "Ask, with an erasure key, which disks to erase, or report on one",
		Lenient: true,
		Limits:  Limits{Body: MediumBodyLimit, Stores: "the progress and the results of a machine's approved erasure"},
	}
)

// A RegisterRequest starts enrollment by approval code. ConsolePort and ConsolePin must be
// set together or not at all.
type RegisterRequest struct {
	ServerUUID  string          `json:"server_uuid"`
	Hostname    string          `json:"hostname"`
	AdminIP     string          `json:"admin_ip,omitempty"`
	Sysinfo     json.RawMessage `json:"sysinfo"`
	ConsolePort int             `json:"console_listen_port,omitempty"`
	ConsolePin  string          `json:"console_tls_spki_sha256_hex,omitempty"`
}

// A RegisterReply carries the code with which an operator approves the registration, and the
// token with which the agent polls RegisterStatus for that approval.
type RegisterReply struct {
	ServerUUID          string            `json:"server_uuid"`
	State               RegistrationState `json:"state"`
	ApprovalCode        string            `json:"approval_code,omitempty"` // XXX-XXX
	ApprovalCodeExpires *time.Time        `json:"approval_code_expires_at,omitempty"`
	PollToken           string            `json:"poll_token"`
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
	Attempt  int64           `json:"setup_attempt,omitempty"` // number of the setup attempt that created the agent's credential
	Sysinfo  json.RawMessage `json:"sysinfo,omitempty"`
	Disks    []Disk          `json:"disks,omitempty"`
	Version  string          `json:"version,omitempty"` // version of the agent
	// FirstBoot is set by a node that runs a cloud image.
	FirstBoot *FirstBoot `json:"first_boot,omitempty"`
	// Warnings lists the values of this request that had to be repaired or ignored. The control
	// plane sets it while it processes the request; it is never transmitted.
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
