package api

import (
	"context"
	"time"

	"muster.internal/api/module"
)

// PlanService previews plans and explains the current state. It changes nothing.
type PlanService interface {
	// Plan returns what the planner would do next, optionally assuming one hypothetical change.
	Plan(ctx context.Context, w WhatIf) (PlanPreview, error)
	// Explain returns why a machine, node, disk or placement is in its current state, what happens
	// next, and what it is waiting for.
	Explain(ctx context.Context, kind Subject, id string) (Explanation, error)
}

// A PlanReport says what a plan changed, and why, and everything that it could
// not do.
type PlanReport struct {
	Parent    string `json:"parent_id,omitempty"`
	Blueprint string `json:"blueprint_id,omitempty"` // empty: nothing changed, and there is none
	// Done are the changes, Waits what will go on by itself once something else
	// has happened, Refused what will not unless somebody does something, Notes
	// what people should know.
	Done    []PlanLine `json:"done,omitempty"`
	Waits   []PlanLine `json:"waits,omitempty"`
	Refused []PlanLine `json:"refused,omitempty"`
	Notes   []PlanLine `json:"notes,omitempty"`
}

// A PlanLine is one sentence of a report, and what it is about.
type PlanLine struct {
	Node      string `json:"node_id,omitempty"`
	Disk      string `json:"disk_id,omitempty"`
	Module    string `json:"module,omitempty"`
	Placement string `json:"placement_id,omitempty"`
	Text      string `json:"text"`
}

// A PlanRun is the last plan that the control plane which answers has made.
type PlanRun struct {
	At time.Time `json:"at"`
	// Seed is what chances are drawn from, the same for a fleet for ever: a number,
	// of more digits than some readers of JSON keep.
	Seed   string     `json:"seed"`
	Report PlanReport `json:"report"`
}

// A WhatIf is a change that a plan assumes and nobody has made: an operator's
// event of a node or of a disk, a module that is added or one that is wanted no
// more. Empty, it assumes none.
type WhatIf struct {
	Event        Event          `json:"event,omitempty"` // expunge, graceful_remove, quiesce, no_provision or resume; of a disk, the first two
	Node         string         `json:"node_id,omitempty"`
	Disk         string         `json:"disk_id,omitempty"`
	AddModule    *module.Module `json:"add_module,omitempty"`
	RemoveModule string         `json:"remove_module,omitempty"`
}

// A PlanPreview is the next blueprint as it would be, beside the target, and those that
// would come after it.
type PlanPreview struct {
	Diff   BlueprintDiff `json:"diff"`
	Report PlanReport    `json:"report"`
	// LaterSteps are the steps after that one, if hosts do as they are told and nothing
	// else happens. Rest is what is waited for and refused once nothing changes any
	// more; it is absent where that is further away than is looked.
	LaterSteps []PlannedStep `json:"later_steps,omitempty"`
	Final      *PlanReport   `json:"final,omitempty"`
	// Stopped says by whom and why planning was stopped: then none of it happens
	// until it goes on.
	Stopped string `json:"stopped,omitempty"`
	// Last is the last plan that was made in earnest; absent: there is none. Untold are
	// the nodes that could not be told what the target says of them.
	Last             *PlanRun          `json:"last,omitempty"`
	DeliveryFailures []DeliveryFailure `json:"delivery_failures,omitempty"`
}

// A PlannedStep is one blueprint of several, beside the one before it.
type PlannedStep struct {
	Diff   BlueprintDiff `json:"diff"`
	Report PlanReport    `json:"report"`
}

// A Subject is what can be explained.
type Subject string

const (
	SubjectNode      Subject = "node"
	SubjectDisk      Subject = "disk"
	SubjectPlacement Subject = "placement"
	// SubjectMachine is named by its server UUID, its machine id or the id of its import.
	SubjectMachine Subject = "machine"
)

// Subjects are all of them.
var Subjects = []Subject{SubjectNode, SubjectDisk, SubjectPlacement, SubjectMachine}

// An Explanation says of one thing why it is as it is.
type Explanation struct {
	Kind  Subject `json:"kind"`
	ID    string  `json:"id"`
	Title string  `json:"title"` // for people
	// Status are sentences on what it is now, the most important first.
	Status []string `json:"status"`
	// LastChange are the lines of the newest blueprint that did something about it.
	LastChange *ExplainedChange `json:"last_change,omitempty"`
	// Next are what a plan made now would do, Waits what that waits for, Refused
	// what cannot be done unless somebody acts, Notes what people should know.
	Next    []PlanLine `json:"next,omitempty"`
	Waits   []PlanLine `json:"waits,omitempty"`
	Refused []PlanLine `json:"refused,omitempty"`
	Notes   []PlanLine `json:"notes,omitempty"`
	// SuggestedActions are what an operator can do about a machine, the likeliest first.
	SuggestedActions []SuggestedAction `json:"suggested_actions,omitempty"`
}

// A SuggestedAction is a command, and what comes of it.
type SuggestedAction struct {
	Command string `json:"command"`
	Effect  string `json:"effect"`
}

// An ExplainedChange is what a blueprint changed of something.
type ExplainedChange struct {
	Number int64      `json:"number"`
	At     time.Time  `json:"at"`
	By     string     `json:"by"`
	Reason string     `json:"reason,omitempty"`
	Lines  []PlanLine `json:"lines"`
}
