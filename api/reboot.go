package api

import (
	"slices"
	"time"
)

// DefaultRebootDeadline is how long a node may take to return from a reboot. After its return, it
// has the same time again to become healthy.
const DefaultRebootDeadline = 20 * time.Minute

// MaxRebootDeadline bounds RebootRequest.DeadlineSeconds.
const MaxRebootDeadline = 24 * time.Hour

// A RebootRequest starts a rollout that drains, reboots and verifies nodes within the
// disruption budget.
type RebootRequest struct {
	NodeIDs []string `json:"node_ids"`
	// Order lists selectors of the nodes that go first, each of which must match one of NodeIDs. A node belongs to
	// the group of the first selector that it matches now. A group begins when the earlier ones are verified.
	Order []string `json:"order,omitempty"`
	// Image is the name of the image to boot. Nodes that already run it are not rebooted.
	// If it is empty, each node boots its assigned image.
	Image string `json:"image,omitempty"`
	// DeadlineSeconds replaces DefaultRebootDeadline.
	DeadlineSeconds int `json:"deadline_seconds,omitempty"`
	// GiveUp lists, by node ID, the services and workloads that would not start again after the
	// reboot, and whose loss a person has accepted; see NodeImpact.Lost. The rollout halts before
	// it reboots a node that would lose anything else.
	GiveUp map[string][]string `json:"give_up,omitempty"`
	// Remove lists, by node ID, the leftovers that the preview has named; see NodeImpact.Leftovers. The rollout
	// removes nothing else, and keeps whatever a boot has come to need since.
	Remove map[string]Leftovers `json:"remove,omitempty"`
}

// A ForceRebootRequest reboots nodes at once, without draining them and regardless of the
// disruption budget.
type ForceRebootRequest struct {
	NodeIDs []string `json:"node_ids"`
	Reason  string   `json:"reason,omitempty"`
	// Confirm names the modules for which the caller accepts the reboot's effect; see RebootImpact.
	Confirm []string `json:"confirm,omitempty"`
}

// A RebootImpact is the effect on modules of rebooting nodes without draining them.
type RebootImpact struct {
	// Impacts has an entry for each module that runs on the nodes.
	Impacts []Impact `json:"impacts,omitempty"`
}

// RebootStep is how far a reboot rollout has come on one node.
type RebootStep string

const (
	RebootPending    RebootStep = "pending"
	RebootPreparing  RebootStep = "preparing"  // the node carries out OrderPrepare, and is then pending again
	RebootDraining   RebootStep = "draining"   // it lasts until the agent has the permission for its order
	RebootInstalling RebootStep = "installing" // the agent has the permission to install the updates
	RebootRebooting  RebootStep = "rebooting"  // the agent has the permission to reboot, or has installed updates that need a reboot
	RebootVerifying  RebootStep = "verifying"  // the node has returned with the expected image
	RebootDone       RebootStep = "done"
	RebootUnchanged  RebootStep = "unchanged" // the node already ran the image, or had the updates
	RebootSkipped    RebootStep = "skipped"   // an operator removed the node or canceled its drain
	RebootFailed     RebootStep = "failed"
)

// AwaitsTurn reports whether the turn of a node at this step has yet to begin.
func (s RebootStep) AwaitsTurn() bool { return s == RebootPending || s == RebootPreparing }

// InFlight reports whether a node at this step uses the disruption budget.
func (s RebootStep) InFlight() bool {
	switch s {
	case RebootDraining, RebootInstalling, RebootRebooting, RebootVerifying:
		return true
	}
	return false
}

// Finished reports whether the rollout has nothing more to do on a node at this step.
func (s RebootStep) Finished() bool {
	return s == RebootDone || s == RebootUnchanged || s == RebootSkipped
}

// A Deferral is the reason why a reboot rollout postpones a node. It is empty if the node is not
// postponed.
type Deferral string

const (
	DeferredNotApproved      Deferral = "not_approved"
	DeferredDisconnected     Deferral = "disconnected"
	DeferredDrainInterrupted Deferral = "drain_interrupted"
	DeferredHeld             Deferral = "held" // its agent has a declaration that a restore of the database has lost
	DeferredPaused           Deferral = "paused"
	DeferredNotInService     Deferral = "not_in_service"
)

var deferralTexts = map[Deferral]string{
	DeferredNotApproved:      "its registration is not approved",
	DeferredDisconnected:     "it is disconnected",
	DeferredDrainInterrupted: "it disconnected while draining",
	DeferredHeld:             "it is held; see muster admin recovery show",
	DeferredPaused:           "its configuration is paused",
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
	// Group is the index in Rollout.Groups of the first selector that the node matched, or the length of that list.
	Group int `json:"group,omitempty"`
	// Reason is why the node failed, was skipped or is deferred, or what its agent waits for.
	Reason string `json:"reason,omitempty"`
	// Deferral is set while the rollout postpones a pending node. Reason then describes the
	// deferral.
	Deferral Deferral `json:"deferral,omitempty"`
	// Repair is set once the node has failed while the rollout was rebooting or patching it. The
	// next attempt on the node does not wait for a maintenance window.
	Repair bool `json:"repair,omitempty"`
	// Image is the image to boot, or zero if the node's image does not change. Previous is the
	// image that is assigned to the node again if the node fails or the rollout is undone. Previous
	// is zero if the rollout is itself a rollback.
	Image    ImageRef `json:"image,omitzero"`
	Previous ImageRef `json:"previous_image,omitzero"`
	// Order is the node's latest order. Prepared is set once its OrderPrepare has succeeded.
	Order    NodeOrder `json:"order,omitzero"`
	Prepared bool      `json:"prepared,omitempty"`
	// Patch is the progress of the node's package updates. It is zero unless Rollout.Patches is
	// true for the node.
	Patch NodePatch `json:"patch,omitzero"`

	// These fields record the node's state when the rollout began to work on it: the kernel's boot
	// ID, the number of drained reboots that the node had completed, the placements that were
	// already down, and whether the node's last apply had failed.
	BootID      string   `json:"boot_id,omitempty"`
	Reboots     int64    `json:"reboots,omitempty"`
	AlreadyDown []string `json:"already_down,omitempty"`
	ApplyFailed bool     `json:"apply_failed,omitempty"`
	// HealthyAt is the time since which the rollout has seen the node healthy without interruption.
	HealthyAt time.Time `json:"healthy_at,omitzero"`
	// LastStart is the latest RunningService.StartedAt among the services that must run, as of
	// HealthyAt. A later start shows that a service has restarted since.
	LastStart int64 `json:"last_start,omitempty"`

	// Difference names the services that made the node fail its verification after the reboot or
	// update. If the rollout stopped short of rebooting the node, Difference instead names the
	// services and workloads that would not start again after a reboot. GivenUp names the services
	// and workloads whose loss a person has accepted. Both slices are shared between blueprints and
	// must not be modified.
	Difference []string `json:"difference,omitempty"`
	GivenUp    []string `json:"given_up,omitempty"`
	// Check is the node's latest check. If the node has failed it, Difference names the unmet requirements.
	Check NodeCheck `json:"check,omitzero"`
	// Remove names the leftovers that the node's turn removes.
	Remove Leftovers `json:"remove,omitzero"`
	// FailedUnits names the units whose logs explain why the node failed its verification. They are among
	// Difference, or are needed by a unit in it.
	FailedUnits []string `json:"failed_units,omitempty"`
}

// ChangedImage reports whether the rollout has begun to work on the node, and gives it an image
// that differs from its previous image.
func (n RolloutNode) ChangedImage() bool {
	return n.BootID != "" && n.Previous.Digest != "" && n.Previous.Digest != n.Image.Digest
}

// ChangedImages reports whether a reboot rollout has changed the image of any node. If not, undoing
// the rollout has nothing to roll back.
func (r Rollout) ChangedImages() bool { return slices.ContainsFunc(r.Nodes, RolloutNode.ChangedImage) }

// FollowsWindows reports whether the rollout's nodes wait for a maintenance window.
func (r Rollout) FollowsWindows() bool {
	isOverridden := r.Forced || r.IgnoresWindows
	return r.Kind == RolloutReboot && r.RollbackOf == "" && !isOverridden
}

// Deadline returns how long a node may take for each step of a reboot rollout.
func (r Rollout) Deadline() time.Duration {
	if r.DeadlineSeconds == 0 {
		return DefaultRebootDeadline
	}
	return time.Duration(r.DeadlineSeconds) * time.Second
}

// An Override exempts a drain or removal from the disruption budget, in an emergency. It is
// audited, and lasts until the node's policy changes. Force requires a Reason. Without Force,
// Reason is only recorded in the audit log.
type Override struct {
	Force  bool   `json:"force,omitempty"`
	Reason string `json:"reason,omitempty"`
}
