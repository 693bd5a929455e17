package api

import (
	"slices"
	"time"
)

// DefaultRebootDeadline is how long a node may take to return from a reboot, and then
// again to become healthy.
const DefaultRebootDeadline = 20 * time.Minute

// A RebootRequest starts a rollout that drains, reboots and verifies nodes within the
// disruption budget.
type RebootRequest struct {
	NodeIDs []string `json:"node_ids"`
	// Image is the name of the image to boot. Nodes that already run it are not rebooted.
	// If it is empty, each node boots its assigned image.
	Image string `json:"image,omitempty"`
	// DeadlineSeconds replaces DefaultRebootDeadline.
	DeadlineSeconds int `json:"deadline_seconds,omitempty"`
	// GiveUp holds, by node ID, the NodeImpact.Lost that a person has accepted. The rollout halts before
	// a turn that would stop anything else for good.
	GiveUp map[string][]string `json:"give_up,omitempty"`
}

// A ForceRebootRequest reboots nodes at once, without draining them and regardless of the
// disruption budget.
type ForceRebootRequest struct {
	NodeIDs []string `json:"node_ids"`
	Reason  string   `json:"reason,omitempty"`
	// Confirm names the modules whose Impact is accepted.
	Confirm []string `json:"confirm,omitempty"`
}

// A RebootImpact is the effect of rebooting nodes at once.
type RebootImpact struct {
	// Impacts has an entry for each module that runs on the nodes.
	Impacts []Impact `json:"impacts,omitempty"`
}

// RebootStep is how far a reboot rollout has come on one node.
type RebootStep string

const (
	RebootPending    RebootStep = "pending"
	RebootPreparing  RebootStep = "preparing" // it selects and downloads its updates, and is then pending again
	RebootDraining   RebootStep = "draining"
	RebootInstalling RebootStep = "installing" // the agent has received the instruction to install them
	RebootRebooting  RebootStep = "rebooting"  // the agent has received the command
	RebootVerifying  RebootStep = "verifying"  // the node has returned with the expected image
	RebootDone       RebootStep = "done"
	RebootUnchanged  RebootStep = "unchanged" // the node already ran the image, or had the updates
	RebootSkipped    RebootStep = "skipped"   // an operator removed the node or canceled its drain
	RebootFailed     RebootStep = "failed"
)

// InFlight reports whether a node at this step uses the disruption budget.
func (s RebootStep) InFlight() bool {
	return s == RebootDraining || s == RebootInstalling || s == RebootRebooting || s == RebootVerifying
}

// Finished reports whether the rollout has nothing more to do on a node at this step.
func (s RebootStep) Finished() bool {
	return s == RebootDone || s == RebootUnchanged || s == RebootSkipped
}

// A Deferral is why a reboot rollout passes over a node for now. It is empty if the rollout does not.
type Deferral string

const (
	DeferredNotApproved      Deferral = "not_approved"
	DeferredDisconnected     Deferral = "disconnected"
	DeferredDrainInterrupted Deferral = "drain_interrupted"
	DeferredHeld             Deferral = "held"
	DeferredNotInService     Deferral = "not_in_service"
)

var deferralTexts = map[Deferral]string{
	DeferredNotApproved:      "its registration is not approved",
	DeferredDisconnected:     "it is disconnected",
	DeferredDrainInterrupted: "it disconnected while draining",
	DeferredHeld:             "it is held; see muster admin recovery show",
	DeferredNotInService:     "it is not in service yet",
}

// Describe returns the deferral as a clause about its node, or "" if d is empty.
func (d Deferral) Describe() string { return deferralTexts[d] }

// A RolloutNode is one node's part of a reboot rollout.
type RolloutNode struct {
	ID     string     `json:"node_id"`
	Title  string     `json:"node"` // human-readable
	Step   RebootStep `json:"step"`
	StepAt time.Time  `json:"step_at,omitzero"`
	// Reason is why the node failed, was skipped or is deferred.
	Reason string `json:"reason,omitempty"`
	// Deferral is set while the rollout passes over a pending node. Reason then has its description.
	Deferral Deferral `json:"deferral,omitempty"`
	// Repair is set once the node has failed in its turn. Its next turn needs no maintenance window.
	Repair bool `json:"repair,omitempty"`
	// Image is the image to boot, or zero if it does not change. Previous is assigned
	// again if the node fails or the rollout is undone. It is zero in a rollback.
	Image    ImageRef `json:"image,omitzero"`
	Previous ImageRef `json:"previous_image,omitzero"`
	// Patch is zero unless the rollout Patches the node.
	Patch NodePatch `json:"patch,omitzero"`

	// The node's state when its turn began: the kernel's boot ID, the number of drained
	// reboots it had completed, the placements that were already down, and whether its
	// last apply had failed.
	BootID      string   `json:"boot_id,omitempty"`
	Reboots     int64    `json:"reboots,omitempty"`
	AlreadyDown []string `json:"already_down,omitempty"`
	ApplyFailed bool     `json:"apply_failed,omitempty"`
	// HealthyAt is when the node's current healthy period was first seen.
	HealthyAt time.Time `json:"healthy_at,omitzero"`
	// LastStart is the latest RunningService.StartedAt at that time, among the services that must run.
	LastStart int64 `json:"last_start,omitempty"`

	// Difference names the units that have failed the node's turn, or what kept it from beginning because a
	// reboot would stop it for good. GivenUp names those that a person has accepted. Neither may be modified.
	Difference []string `json:"difference,omitempty"`
	GivenUp    []string `json:"given_up,omitempty"`
}

// ChangedImage reports whether the node's turn has begun, with another image than the
// previous one.
func (n RolloutNode) ChangedImage() bool {
	return n.BootID != "" && n.Previous.Digest != "" && n.Previous.Digest != n.Image.Digest
}

// ChangedImages reports whether undoing a reboot rollout has anything to roll back.
func (r Rollout) ChangedImages() bool { return slices.ContainsFunc(r.Nodes, RolloutNode.ChangedImage) }

// FollowsWindows reports whether the rollout's nodes wait for a maintenance window.
func (r Rollout) FollowsWindows() bool {
	return r.Kind != RolloutModule && r.RollbackOf == "" && !r.Forced && !r.IgnoresWindows
}

// Deadline returns the deadline of each step of a reboot rollout.
func (r Rollout) Deadline() time.Duration {
	if r.DeadlineSeconds == 0 {
		return DefaultRebootDeadline
	}
	return time.Duration(r.DeadlineSeconds) * time.Second
}

// An Override exempts a drain or removal from the disruption budget, in an emergency. It
// is audited, and lasts until the node's policy changes. Force requires a reason; without it, a reason
// is only recorded.
type Override struct {
	Force  bool   `json:"force,omitempty"`
	Reason string `json:"reason,omitempty"`
}
