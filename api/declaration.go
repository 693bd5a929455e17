package api

import (
	"context"
	"encoding/json"
	"time"

	"muster.internal/api/resource"
)

// DeclarationService manages node declarations and returns what agents report about them.
type DeclarationService interface {
	// Declare replaces a node's declaration. If d has a generation, it must be the current one.
	// Declaring the current content again is a no-op. Actions are rejected: they can reach a
	// machine only in a setup bundle or a local file.
	Declare(ctx context.Context, nodeID string, d resource.Declaration) (NodeDeclaration, error)
	// Declaration returns the newest declaration, with secret contents replaced by hashes.
	Declaration(ctx context.Context, nodeID string) (NodeDeclaration, error)
	// ResolveConflict records an operator's decision on an adopted resource that differs from its
	// declaration. The agent receives it with the next generation.
	ResolveConflict(ctx context.Context, nodeID string, r ConflictResolution) (NodeDeclaration, error)
	// NodeReport returns the agent's newest apply report.
	NodeReport(ctx context.Context, nodeID string) (NodeReport, error)
	// NodeBriefing summarizes the newest report as ok, kept, unknown and failed resources.
	NodeBriefing(ctx context.Context, nodeID string) (resource.Briefing, error)
	// NodeOwned returns the resources that the agent manages.
	NodeOwned(ctx context.Context, nodeID string) (NodeOwned, error)
	// NodeProfile returns the agent's description of its machine.
	NodeProfile(ctx context.Context, nodeID string) (NodeProfile, error)
	// NodeHealth returns the results of the agent's placement health checks, or the reason why
	// there are none.
	NodeHealth(ctx context.Context, nodeID string) (NodeHealth, error)
}

// MaxGeneration is the highest generation that a host is believed: the most that
// whoever reads JSON counts exactly (RFC 8259, section 6). No node is ever told so
// often.
const MaxGeneration = 1<<53 - 1

// A Profile is what a host says of its machine. Facts are the names that
// templates can use.
type Profile struct {
	Profile json.RawMessage   `json:"profile,omitempty"`
	Facts   map[string]string `json:"facts,omitempty"`
}

// A NodeDeclaration is what a node is told to be, as it is shown.
type NodeDeclaration struct {
	NodeID      string               `json:"node_id"`
	Generation  int64                `json:"generation"`
	DeclaredAt  time.Time            `json:"declared_at"`
	DeclaredBy  string               `json:"declared_by"`
	Declaration resource.Declaration `json:"declaration"`
}

// A ConflictResolution is a person's word on one resource of a node.
type ConflictResolution struct {
	Ref     resource.Ref        `json:"ref"`
	Resolve resource.Resolution `json:"resolve"`
}

// A NodeReport is the newest that a node's host said of its applies.
type NodeReport struct {
	NodeID     string          `json:"node_id"`
	ReportedAt time.Time       `json:"reported_at"` // when this was heard first
	Report     resource.Report `json:"report"`
	// Notable is the newest report in which something was not ok.
	Notable *resource.Report `json:"notable,omitempty"`
}

// NodeOwned is what a node's host answers for, as it said last.
type NodeOwned struct {
	NodeID     string           `json:"node_id"`
	MirroredAt time.Time        `json:"mirrored_at"`
	Owned      []resource.Owned `json:"owned"`
}

// A PlacementHealth is what the host of a node sees of one placement that it is
// told to check.
type PlacementHealth struct {
	ID       string    `json:"id"`
	Healthy  bool      `json:"healthy"`
	CaughtUp bool      `json:"caught_up"`        // also of one that has nothing to catch up with
	Reason   string    `json:"reason,omitempty"` // why it is not
	Since    time.Time `json:"since"`            // it is so, by the node's clock
	// Generation is the declaration that had been applied when the placement was
	// probed. It is 0 between an apply and the next probe.
	Generation int64 `json:"generation,omitempty"`
}

// NodeHealth is what a node's host said last of the placements that it checks.
type NodeHealth struct {
	NodeID            string            `json:"node_id"`
	ReportedAt        time.Time         `json:"reported_at"`                  // when it was last otherwise
	UnavailableReason string            `json:"unavailable_reason,omitempty"` // why its host checks nothing
	Placements        []PlacementHealth `json:"placements"`
}

// A NodeProfile is what a node's host says of its machine.
type NodeProfile struct {
	NodeID     string    `json:"node_id"`
	ProfiledAt time.Time `json:"profiled_at"`
	Profile
}

// An DeliveryFailure is a node that could not be told what the target says of it.
type DeliveryFailure struct {
	NodeID     string    `json:"node_id"`
	Generation int64     `json:"generation"` // that it could not be told
	Attempts   int       `json:"attempts"`
	RetryAt    time.Time `json:"retry_at"`
	Error      string    `json:"error"`
}
