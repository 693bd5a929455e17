package api

import (
	"context"
	"time"
)

// PlanService previews plans and explains the current state. It changes nothing.
type PlanService interface {
	// Plan returns what the planner would do next.
	Plan(ctx context.Context) (PlanPreview, error)
	// DryRun runs requests without changing anything, and returns their combined impact. Each
	// request needs the same permission as outside a dry run. A request that would be refused is
	// left out of the impact; if all would be refused, DryRun returns the first refusal. A request
	// that only lacks the confirmation of its impact does not count as refused.
	DryRun(ctx context.Context, r DryRunRequest) (DryRunResult, error)
	// Explain returns why a machine, node, disk, module or placement is in its current state, what happens
	// next, and what it is waiting for.
	Explain(ctx context.Context, kind Subject, id string) (Explanation, error)
}

// The operations of PlanService.
var (
	OpPlan = &Operation{
		Route: "GET /v1/plan", Actions: []Action{ActPlanRead},
		ID: "plan", Summary: "Preview the next plan",
		Retry: RetryNever, Limits: Limits{Queue: ExpensiveQueue},
		Timeout: LongTimeout,
	}
	OpDryRun = &Operation{
		Route: "POST /v1/dry-runs", Actions: []Action{ActPlanRead},
		ID: "dry-run", Summary: "Run requests without changing anything, and return the impact of all of them together",
		Retry: RetryNever, Limits: Limits{Body: MaxApplyBytes + SmallBodyLimit, Values: 2 * DefaultValueLimit, Queue: ExpensiveQueue},
		Limited: LimitedUnaffected, // if the operator is limited to some nodes, each request in the body is checked instead
		Timeout: LongTimeout,
	}
	OpExplain = &Operation{
		Route: "GET /v1/explain/{kind}/{id}", Actions: []Action{ActPlanRead},
		ID:      "explain",
		Summary: "Explain the state of a machine, node, disk, module or placement, what happens next and what it is waiting for",
		Limits:  Limits{Queue: ExpensiveQueue},
		Params:  Params{"kind": `path:"kind" maxLength:"64" doc:"machine, node, disk, module or placement"`},
		Limited: LimitedToNamedKind,
	}
)

// A PlanReport explains what a plan changed and why, and everything that it could not
// do.
type PlanReport struct {
	Parent    string `json:"parent_id,omitempty"`
	Blueprint string `json:"blueprint_id,omitempty"` // empty if nothing changed
	// Done lists the changes, Waits the steps that proceed automatically once a
	// condition is met, Refused the steps that need an operator, and Notes other
	// information.
	Done    []PlanLine `json:"done,omitempty"`
	Waits   []PlanLine `json:"waits,omitempty"`
	Refused []PlanLine `json:"refused,omitempty"`
	Notes   []PlanLine `json:"notes,omitempty"`

	// Probes lists the nodes that should probe their placements now, because the planner needs
	// fresh health results. RetryAt is when the plan may change merely because time has passed, or
	// zero if it cannot.
	Probes  []string  `json:"-"`
	RetryAt time.Time `json:"-"`
}

// A PlanLine is one sentence of a PlanReport, with the objects that it concerns.
type PlanLine struct {
	Node      string `json:"node_id,omitempty"`
	Disk      string `json:"disk_id,omitempty"`
	Module    string `json:"module,omitempty"`
	Placement string `json:"placement_id,omitempty"`
	// Rollout is the ID of a rollout that is halted, or in which the node has yet to get its turn.
	Rollout string `json:"rollout_id,omitempty"`
	// Text is for people, and its wording may change. Reason is for programs, and is empty on most lines.
	Text   string     `json:"text"`
	Reason PlanReason `json:"reason,omitempty"`
	// Guest is set on a refusal that concerns a virtual machine which is lost or cannot leave its
	// node. It is the name of that guest.
	Guest string `json:"guest,omitempty"`
	// Attention is set on a line of PlanReport.Waits or Notes that needs a person to act. The fleet
	// status lists such a line under "Needs attention", as an item of this kind. Need then describes
	// the problem and its remedy in a whole sentence, and Command is what the person can run. A refusal
	// has only Need, and only if the planner knows its remedy.
	Attention AttentionKind `json:"attention,omitempty"`
	Need      string        `json:"need,omitempty"`
	Command   string        `json:"command,omitempty"`
	// Turn is set if the node waits for its turn in a module's rollout that is progressing. It is the
	// part of Text that says what for, so that the lines of many nodes can be shown as one.
	Turn string `json:"turn,omitempty"`
	// Forecast, if set, replaces Text in the preview of a change that an operator has not made yet,
	// as in "the removal of node web1 will wait". It is not sent to clients.
	Forecast string `json:"-"`
	// Since is set on waits and notes. It is the time from which every plan has had a corresponding
	// line about the same objects. It is not sent to clients.
	Since time.Time `json:"-"`
}

// A PlanReason identifies the cause of a PlanLine. The constants below are the reasons that
// programs act on. A line about an unavailable placement can have other values.
type PlanReason string

const (
	PlanStopped            PlanReason = "planning_stopped"    // an operator has stopped planning
	PlanDiscarded          PlanReason = "plan_discarded"      // the plan violated an invariant
	PlanRolloutHalted      PlanReason = "rollout_halted"      // see PlanLine.Rollout
	PlanDeclarationInvalid PlanReason = "declaration_invalid" // the node keeps its previous declaration, or part of it
	PlanChangeReverted     PlanReason = "change_reverted"     // the node reverted the change to the placement
	PlanStopsInPlace       PlanReason = "stops_in_place"      // a drain stops a replica for which no other node has room
	PlanBeingRemoved       PlanReason = "being_removed"       // a reachable node has yet to stop and remove the placement
	PlanNodeNotReady       PlanReason = "node_not_ready"      // no node has room, but one is initializing or is removing a replica
	PlanAwaitsAcceptance   PlanReason = "awaits_acceptance"   // an admin must run "muster admin recovery accept" for the node
	PlanUnhealthy          PlanReason = "unhealthy"           // the agent reports that the placement is unhealthy
	PlanRetainedData       PlanReason = "retained_data"       // data that a removed module left behind keeps its node or disk from being removed
)

// A PlanRun is the most recent planner run of the control plane replica that answered.
type PlanRun struct {
	At time.Time `json:"at"`
	// Seed is the fleet's constant random seed. It is a decimal string because some
	// JSON parsers lose precision on large numbers.
	Seed   string     `json:"seed"`
	Report PlanReport `json:"report"`
}

// A PlanPreview compares the blueprint that the planner would create next with the
// target blueprint, which is the one in effect. It also predicts the later blueprints.
type PlanPreview struct {
	Diff   BlueprintDiff `json:"diff"`
	Report PlanReport    `json:"report"`
	// LaterSteps are the following blueprints, assuming that agents apply their
	// declarations and nothing else changes. Final lists what is still waiting or
	// refused once the plan converges. It is nil if the plan does not converge within
	// the preview.
	LaterSteps []PlannedStep `json:"later_steps,omitempty"`
	Final      *PlanReport   `json:"final,omitempty"`
	// Stopped names the operator who stopped planning, and the reason. Nothing in the
	// preview happens until planning resumes.
	Stopped string `json:"stopped,omitempty"`
	// Last is the most recent real planner run, or nil. DeliveryFailures lists the
	// nodes whose declarations could not be published.
	Last             *PlanRun          `json:"last,omitempty"`
	DeliveryFailures []DeliveryFailure `json:"delivery_failures,omitempty"`
}

// A PlannedStep compares one future blueprint with its predecessor.
type PlannedStep struct {
	Diff   BlueprintDiff `json:"diff"`
	Report PlanReport    `json:"report"`
}

// A Subject is a kind of object that can be explained.
type Subject string

const (
	SubjectNode      Subject = "node"
	SubjectDisk      Subject = "disk"
	SubjectPlacement Subject = "placement"
	SubjectModule    Subject = "module" // identified by its name
	// SubjectMachine is identified by server UUID, by machine ID, or by the ID of the record with
	// which an operator announced the machine before it first booted (an expected machine).
	SubjectMachine Subject = "machine"
)

// Subjects lists every subject.
var Subjects = []Subject{SubjectNode, SubjectDisk, SubjectPlacement, SubjectModule, SubjectMachine}

// An Explanation describes an object's state and the reasons for it.
type Explanation struct {
	Kind  Subject `json:"kind"`
	ID    string  `json:"id"`
	Title string  `json:"title"` // human-readable
	// Status holds sentences about the current state, most important first.
	Status []string `json:"status"`
	// LastChange is the newest blueprint that affected the object.
	LastChange *ExplainedChange `json:"last_change,omitempty"`
	// Next lists what a plan would do now, Waits the conditions that it waits for,
	// Refused the steps that need an operator, and Notes other information.
	Next    []PlanLine `json:"next,omitempty"`
	Waits   []PlanLine `json:"waits,omitempty"`
	Refused []PlanLine `json:"refused,omitempty"`
	Notes   []PlanLine `json:"notes,omitempty"`
	// SuggestedActions lists what an operator can do about a machine, most likely
	// first.
	SuggestedActions []SuggestedAction `json:"suggested_actions,omitempty"`
}

// A SuggestedAction is a command line and its effect.
type SuggestedAction struct {
	Command string `json:"command"`
	Effect  string `json:"effect"`
}

// An ExplainedChange is what one blueprint changed about an object.
type ExplainedChange struct {
	Number int64      `json:"number"`
	At     time.Time  `json:"at"`
	By     string     `json:"by"`
	Reason string     `json:"reason,omitempty"`
	Lines  []PlanLine `json:"lines"`
}
