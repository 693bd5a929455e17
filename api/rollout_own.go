package api

import "time"

// An OwnChange is the subject of a rollout of the kind RolloutOwn. The declaration itself stays encrypted.
type OwnChange struct {
	NodeID string `json:"node_id"`
	Node   string `json:"node"` // human-readable
	// Watched lists the IDs of the placements that were healthy before the change. It must not be modified.
	Watched  []string    `json:"watched,omitempty"`
	Progress OwnProgress `json:"progress,omitzero"`
}

// OwnProgress is how far the verification of an OwnChange has come; compare Verification.
type OwnProgress struct {
	Generation   int64     `json:"generation,omitempty"` // of the node's declaration, in this attempt
	StartedAt    time.Time `json:"started_at,omitzero"`  // zero until the node can receive the change
	AppliedAt    time.Time `json:"applied_at,omitzero"`
	HealthyAt    time.Time `json:"healthy_at,omitzero"`
	HealthySince time.Time `json:"healthy_since,omitzero"`
	// Recovering means that the watched placements may already be down, and have until the deadline to return.
	Recovering bool `json:"recovering,omitempty"`
}
