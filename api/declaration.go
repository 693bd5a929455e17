package api

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// DeclarationService manages node declarations and returns what agents report about them.
type DeclarationService interface {
	// Declare replaces the resources and values that are declared directly on a node, in addition
	// to those of its modules, with those in d. The result has the generation (version number) of
	// the node's declaration that contains d. Declaring the current content again changes nothing.
	//
	// If d.Generation is set, Declare fails if what is declared directly on the node has changed
	// since that generation. The method Declaration returns secrets as hashes; a secret that d
	// gives as such a hash keeps its current content.
	//
	// Declare also fails if a resource conflicts with a module on the node, or if d has action
	// resources. Those run commands, and can reach a machine only in a setup bundle or a local
	// file. If a value gives the data of a module another path, confirm must name that module.
	Declare(ctx context.Context, nodeID string, d resource.Declaration, confirm ...string) (NodeDeclaration, error)
	// Declaration returns the newest declaration, with secret contents replaced by hashes.
	Declaration(ctx context.Context, nodeID string) (NodeDeclaration, error)
	// ResolveConflict records an operator's decision on a resource that the agent found on the
	// machine and that differs from its declaration: change the resource, or leave it as it is. The
	// agent receives the decision with the next generation of its declaration.
	//
	// The decision "forget" instead makes the agent stop managing a resource that it cannot remove
	// or stop, and reaches the agent as a command. Setting r.Stopped lets the replacement of a
	// workload start, as fencing a node does, and so also needs the permission ActExpunge.
	ResolveConflict(ctx context.Context, nodeID string, r ConflictResolution) (NodeDeclaration, error)
	// PauseConfig pauses a node's configuration, and replaces any pause that the node has. It returns
	// CodeConflict if the node's agent is too old to pause.
	PauseConfig(ctx context.Context, nodeID string, r PauseRequest) (Node, error)
	// ResumeConfig ends the pause of a node's configuration. A node that is not paused is left unchanged.
	ResumeConfig(ctx context.Context, nodeID string) (Node, error)
	// NodeReport returns the agent's newest apply report.
	NodeReport(ctx context.Context, nodeID string) (NodeReport, error)
	// NodeOwned returns the resources that the agent manages.
	NodeOwned(ctx context.Context, nodeID string) (NodeOwned, error)
	// NodeProfile returns the agent's description of its machine.
	NodeProfile(ctx context.Context, nodeID string) (NodeProfile, error)
	// NodeHealth returns the results of the agent's placement health checks, or the reason why
	// there are none.
	NodeHealth(ctx context.Context, nodeID string) (NodeHealth, error)
}

// The operations of DeclarationService.
var (
	OpDeclare = &Operation{
		Route: "PUT /v1/nodes/{id}/declaration", Actions: []Action{ActDeclare}, DryRun: true,
		ID: "declare", Summary: "Replace a node's own declaration",
		Limits: Limits{Body: resource.MaxBytes}, Params: Params{"confirm": confirmParam},
	}
	OpDeclaration = &Operation{
		Route: "GET /v1/nodes/{id}/declaration", Actions: []Action{ActNodeRead},
		ID: "get-declaration", Summary: "Get a node's declaration, with secrets replaced by hashes",
	}
	OpResolveConflict = &Operation{
		Route: "POST /v1/nodes/{id}/resolve", Actions: []Action{ActDeclare},
		ID: "resolve-conflict",
		Summary: "Decide whether an adopted resource is changed to match its declaration or left as it is, or give up a resource; " +
			"vouching that a workload has stopped also needs the permission to expunge",
	}
	OpPauseConfig = &Operation{
		Route: "PUT /v1/nodes/{id}/pause", Actions: []Action{ActNodeMaintain},
		ID: "pause-config", Summary: "Pause a node's configuration for up to a week",
		Limited: LimitedToNode,
	}
	OpResumeConfig = &Operation{
		Route: "DELETE /v1/nodes/{id}/pause", Actions: []Action{ActNodeMaintain},
		ID: "resume-config", Summary: "End the pause of a node's configuration",
		Limited: LimitedToNode,
	}
	OpNodeReport = &Operation{
		Route: "GET /v1/nodes/{id}/report", Actions: []Action{ActNodeRead},
		ID: "get-report", Summary: "Get the report of a node's last apply",
		Limited: LimitedToNode,
	}
	OpNodeOwned = &Operation{
		Route: "GET /v1/nodes/{id}/owned", Actions: []Action{ActNodeRead},
		ID: "get-owned", Summary: "Get the resources that a node's agent manages",
	}
	OpNodeProfile = &Operation{
		Route: "GET /v1/nodes/{id}/profile", Actions: []Action{ActNodeRead},
		ID: "get-profile", Summary: "Get the machine profile that a node's agent reported",
		Limited: LimitedToNode,
	}
	OpNodeHealth = &Operation{
		Route: "GET /v1/nodes/{id}/health", Actions: []Action{ActNodeRead},
		ID: "get-health", Summary: "Get the results of a node's placement health checks",
		Limited: LimitedToNode,
	}
)

// MaxGeneration is the highest declaration generation accepted from an agent: the
// largest integer that all JSON parsers represent exactly (RFC 8259, section 6). Real
// generations never come close.
const MaxGeneration = 1<<53 - 1

// A Profile is an agent's description of its machine. Facts are the variables available
// to templates.
type Profile struct {
	Profile json.RawMessage   `json:"profile,omitempty"`
	Facts   map[string]string `json:"facts,omitempty"`
	// Addresses has the machine's routable IPv4 addresses, such as 192.0.2.7/24. An agent of version 0.1.0
	// reports none.
	Addresses []string `json:"addresses,omitempty" maxItems:"64"`
}

// Lists reports whether the agent has said that its machine has the IP address. p may be nil.
func (p *Profile) Lists(address string) bool {
	if p == nil || address == "" {
		return false
	}
	isOwn := func(prefix string) bool { return strings.HasPrefix(prefix, address+"/") }
	return address == p.Facts["address"] || slices.ContainsFunc(p.Addresses, isOwn)
}

// Lacks reports whether the agent has said that its machine does not have the IP address. Only a profile with
// Addresses says that, and only of an IPv4 address. p may be nil.
func (p *Profile) Lacks(address string) bool {
	if p == nil || len(p.Addresses) == 0 {
		return false
	}
	isIPv6 := strings.Contains(address, ":")
	return !isIPv6 && !p.Lists(address)
}

// MaxProfileAddresses limits Profile.Addresses.
const MaxProfileAddresses = 64

// A NodeDeclaration is a node's declaration as shown to operators. Declaration is what
// the agent receives: the resources of the node's modules, then those declared directly on the node.
type NodeDeclaration struct {
	NodeID      string               `json:"node_id"`
	Generation  int64                `json:"generation"`
	DeclaredAt  time.Time            `json:"declared_at"`
	DeclaredBy  string               `json:"declared_by"`
	Declaration resource.Declaration `json:"declaration"`
	Own         *OwnDeclaration      `json:"own,omitempty"` // nil if no operator has declared the node
	// Warnings names the node's own values that nothing uses. Only Declare sets it.
	Warnings []string `json:"warnings,omitempty"`
}

// OwnResources returns the resources that are declared directly on the node, not by a module.
func (d NodeDeclaration) OwnResources() []resource.Resource {
	if d.Own == nil {
		return nil
	}
	return d.Own.Declaration.Resources
}

// An OwnDeclaration is what an operator last declared directly on one node, not through a module.
type OwnDeclaration struct {
	Generation int64     `json:"generation"` // the first NodeDeclaration.Generation that includes this declaration
	DeclaredAt time.Time `json:"declared_at"`
	DeclaredBy string    `json:"declared_by"`
	// Rollout is the ID of the rollout that has yet to verify the resources. It is empty once they are verified.
	Rollout string `json:"rollout_id,omitempty"`
	// Reverted is set if the agent could not confirm this declaration, and so reverted it. The
	// previous declaration stays in effect until an operator declares again or sends
	// CommandReportNow.
	Reverted    bool                 `json:"reverted,omitempty"`
	Declaration resource.Declaration `json:"declaration"`
}

// A ConflictResolution is an operator's decision on one conflicting resource of a node.
type ConflictResolution struct {
	Ref     resource.Ref        `json:"ref"`
	Resolve resource.Resolution `json:"resolve"`
	// Stopped is the operator's assertion that the resource is not running. It is required to
	// forget a workload that must not run twice, because the workload's replacement then starts.
	Stopped bool `json:"stopped,omitempty"`
}

// A NodeReport is the newest apply report of a node's agent.
type NodeReport struct {
	NodeID     string          `json:"node_id"`
	ReportedAt time.Time       `json:"reported_at"` // when this report was first received
	Report     resource.Report `json:"report"`
	// Notable is the newest apply report with a result other than ok.
	Notable *resource.Report `json:"notable,omitempty"`
	// FailureLogs holds the log lines of the node's recent failures, including those that have ended,
	// oldest first. Only callers that may read logs get them.
	FailureLogs []FailureLog `json:"failure_logs,omitempty"`
}

// A FailureLog holds the last log lines that an agent reported with a failure.
type FailureLog struct {
	Subject    string    `json:"subject"` // the ref of a resource, or the ID of a placement
	ReportedAt time.Time `json:"reported_at"`
	Lines      []string  `json:"lines"`
}

// NodeOwned lists the resources that a node's agent manages, as last reported.
type NodeOwned struct {
	NodeID     string           `json:"node_id"`
	MirroredAt time.Time        `json:"mirrored_at"`
	Owned      []resource.Owned `json:"owned"`
}

// A PlacementHealth is the result of the agent's health check of one placement.
type PlacementHealth struct {
	ID       string    `json:"id"`
	Healthy  bool      `json:"healthy"`
	CaughtUp bool      `json:"caught_up"`        // a replica is up to date; also true if it has nothing to catch up with
	Reason   string    `json:"reason,omitempty"` // why it is unhealthy or not caught up
	Since    time.Time `json:"since"`            // when this status began, by the node's clock
	// Generation tells which version of the placement this result describes. When the agent applies
	// a change to the placement, Generation becomes 0. The next probe sets it to the generation of
	// the node's declaration that is then in effect.
	Generation int64 `json:"generation,omitempty"`
	// Failing is set if the latest probe failed, but too few probes have failed in a row to change
	// Healthy or Serving.
	Failing bool `json:"failing,omitempty"`
	// Serving is set if the placement is not Healthy because a workload does not run or a disk is
	// read-only, but passes its health check and has caught up. It then stays in DNS.
	Serving bool `json:"serving,omitempty"`
	// Unknown says why this result no longer describes the placement. It is empty if the result is
	// current. The control plane sets it.
	Unknown HealthGap `json:"unknown,omitempty"`
	// Guest is the status of the placement's virtual machine, or nil if it has none. Guest shows a
	// change at once, whereas Healthy changes only after several failed probes.
	Guest *resource.GuestStatus `json:"guest,omitempty"`
	// RanCommand is set if Healthy also reflects the result of the module's health command.
	RanCommand bool `json:"ran_command,omitempty"`
	// Tasks holds the results of the module commands that the planner has requested, such as
	// evacuate and ok_to_stop.
	Tasks []TaskResult `json:"tasks,omitempty"`
	// Warnings holds what the module's warnings command reports. WarningsPending is set until that
	// command has answered. While the command is pending or fails, the control plane keeps the
	// earlier warnings.
	Warnings        []Warning `json:"warnings,omitempty"`
	WarningsPending bool      `json:"warnings_pending,omitempty"`
	// Log holds the placement's last log lines from when it became unhealthy. Only
	// NodeHealth and Placement return it, and only to callers with ActLogRead.
	Log []string `json:"log,omitempty"`
}

// NodeHealth holds the latest placement health results of a node's agent.
type NodeHealth struct {
	NodeID            string            `json:"node_id"`
	ReportedAt        time.Time         `json:"reported_at"`                  // when a result last changed
	UnavailableReason string            `json:"unavailable_reason,omitempty"` // why the agent performs no checks
	Placements        []PlacementHealth `json:"placements"`
}

// A NodeProfile is the stored Profile of a node.
type NodeProfile struct {
	NodeID     string    `json:"node_id"`
	ProfiledAt time.Time `json:"profiled_at"`
	Profile
}

// A DeliveryFailure records that the control plane could not make the declaration that the target
// blueprint has for a node available to the node's agent.
type DeliveryFailure struct {
	NodeID     string    `json:"node_id"`
	Generation int64     `json:"generation"` // the generation that failed
	Attempts   int       `json:"attempts"`
	RetryAt    time.Time `json:"retry_at"`
	Error      string    `json:"error"`
}
