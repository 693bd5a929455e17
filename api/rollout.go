package api

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// RolloutService follows and controls rollouts. A ref is a rollout ID, or a module's name. The name selects the
// unfinished rollout of the module's version, or else another unfinished one, or the latest. After a change to the module,
// it selects the rollout of that change, even if the planner has not run yet. If that rollout cannot start, for example
// because an operator has stopped the planner, it has no ID and cannot be paused, resumed or undone.
type RolloutService interface {
	// Rollouts returns one page of current and recent rollouts, newest first, without their
	// Nodes and Deferred.
	Rollouts(ctx context.Context, f RolloutFilter) (Page[Rollout], error)
	// Rollout returns a rollout with its progress and what it is waiting for.
	Rollout(ctx context.Context, ref string) (RolloutDetail, error)
	// PauseRollout stops a rollout from starting further changes.
	PauseRollout(ctx context.Context, ref string, r RolloutRequest) (Rollout, error)
	// ResumeRollout continues a paused, halted or stalled rollout, and restarts its
	// deadlines.
	ResumeRollout(ctx context.Context, ref string, r ResumeRolloutRequest) (Rollout, error)
	// UndoRollout abandons a rollout and makes the previous version the desired one. The planner
	// then starts another rollout to restore that version.
	UndoRollout(ctx context.Context, ref string, r RolloutRequest) (Rollout, error)
}

// The operations of RolloutService.
var (
	OpRollouts = &Operation{
		Route: "GET /v1/rollouts", Actions: []Action{ActPlanRead},
		ID: "list-rollouts", Summary: "List current and recent rollouts, newest first",
		Limited: LimitedFiltered,
	}
	OpRollout = &Operation{
		Route: "GET /v1/rollouts/{ref}", Actions: []Action{ActPlanRead},
		ID: "get-rollout", Summary: "Get a rollout, its progress and what it is waiting for",
		Params:  Params{"ref": rolloutRefParam},
		Limited: LimitedToRollout,
	}
	OpPauseRollout = &Operation{
		Route: "POST /v1/rollouts/{ref}/pause", Actions: []Action{ActPlanChange, ActNodeMaintain},
		ID: "pause-rollout", Summary: "Stop a rollout from starting further changes",
		Params:  Params{"ref": rolloutRefParam},
		Limited: LimitedToRollout,
	}
	OpResumeRollout = &Operation{
		Route: "POST /v1/rollouts/{ref}/resume", Actions: []Action{ActPlanChange, ActNodeMaintain}, DryRun: true,
		ID: "resume-rollout", Summary: "Continue a rollout; with force, it ignores the disruption budget and failures",
		Params:  Params{"ref": rolloutRefParam},
		Limited: LimitedToRollout,
		Timeout: LongTimeout,
	}
	OpUndoRollout = &Operation{
		Route: "POST /v1/rollouts/{ref}/undo", Actions: []Action{ActPlanChange, ActNodeMaintain}, DryRun: true,
		ID: "undo-rollout", Summary: "Abandon a rollout and return to the previous version",
		Params:  Params{"ref": rolloutRefParam},
		Limited: LimitedToRollout,
		Timeout: LongTimeout,
	}
)

const rolloutRefParam = `path:"ref" maxLength:"128" doc:"Rollout ID, or a module name for its unfinished or latest rollout"`

// RolloutKind is what a rollout changes.
type RolloutKind string

const (
	RolloutModule RolloutKind = "module" // gives another version to the placements of one module
	RolloutInputs RolloutKind = "inputs" // gives them other secrets, labels, values or lists of members
	RolloutReboot RolloutKind = "reboot" // reboots nodes, optionally into another image, or patches them
	RolloutOwn    RolloutKind = "own"    // changes the resources that are declared directly on one node
)

// RolloutState is the lifecycle state of a rollout.
type RolloutState string

const (
	RolloutProgressing RolloutState = "progressing"
	RolloutStalled     RolloutState = "stalled" // blocked for longer than its deadline; continues when it can
	RolloutPaused      RolloutState = "paused"
	RolloutHalted      RolloutState = "halted" // the change failed; needs an operator
	RolloutCompleted   RolloutState = "completed"
	RolloutRolledBack  RolloutState = "rolled_back" // another rollout restores the previous state
	RolloutSuperseded  RolloutState = "superseded"
)

// Ended reports whether a rollout in this state makes no more changes.
func (s RolloutState) Ended() bool {
	return s == RolloutCompleted || s == RolloutRolledBack || s == RolloutSuperseded
}

// Running reports whether a rollout in this state may start new changes.
func (s RolloutState) Running() bool { return s == RolloutProgressing || s == RolloutStalled }

// A Rollout takes one change through the fleet: first a canary, then batches, each
// verified before the next. It is stored in the blueprint, so it advances atomically
// with the placements that it changes.
type Rollout struct {
	ID    string       `json:"rollout_id"`
	Kind  RolloutKind  `json:"kind"`
	State RolloutState `json:"state"`
	// Reason says why the rollout is stalled, paused, halted or rolled back. It also says so if the
	// rollout is waiting for a maintenance window.
	Reason string `json:"reason,omitempty"`
	// Unstoppable describes the installations and reboots that had begun when the rollout was undone.
	Unstoppable []string `json:"unstoppable,omitempty"`

	// Module, From and To describe a module rollout. From is the last revision that was
	// rolled out completely, and is zero for a module's first version.
	Module string   `json:"module,omitempty"`
	From   Revision `json:"from,omitzero"`
	To     Revision `json:"to,omitzero"`
	// Inputs names the inputs of the module's templates that the rollout changes; see InputChange.Name.
	// A rollout of a version has the labels and values that were changed together with the version.
	Inputs []string `json:"inputs,omitempty"`
	// Automatic is set if the inputs follow the fleet, and no operator has chosen them. Lists of members
	// and the addresses of nodes do. Such a rollout leaves the history when it ends.
	Automatic bool `json:"automatic,omitempty"`
	// Revokes is set if the inputs take access away. Such a rollout has no canary, does not halt, and
	// cannot be paused or undone.
	Revokes bool `json:"revokes,omitempty"`
	// Groups lists the selectors of the groups of nodes that go first; see module.Rollout.Order. It must not be
	// modified. Group is the index of the group whose turn it is, or len(Groups) for the remaining nodes. It only
	// increases, so a verified group does not hold up the rollout again.
	Groups []string `json:"groups,omitempty"`
	Group  int      `json:"group,omitempty"`
	// Image, DeadlineSeconds and Nodes describe a reboot rollout; see RebootRequest.
	Image           ImageRef      `json:"image,omitzero"`
	DeadlineSeconds int           `json:"deadline_seconds,omitempty"`
	Nodes           []RolloutNode `json:"nodes,omitempty"`
	// Own describes a rollout of a node's own resources.
	Own OwnChange `json:"own,omitzero"`
	// Patch is set if a reboot rollout installs package updates. It must not be modified.
	Patch *Patch `json:"patch,omitempty"`
	// Recurring is set if the patch rollout started automatically in a maintenance window, so that
	// no operator has seen a preview of it.
	Recurring bool `json:"recurring,omitempty"`
	// KeepsImages is set if the caller who started a reboot rollout lacks the permission to choose
	// images. The rollout then never assigns an image, not even the previous image to a node that
	// fails.
	KeepsImages bool `json:"keeps_images,omitempty"`
	// Limited is set if the operator who started the rollout may act on only some nodes (see
	// NodeLimit). If a patch rollout with Limited set halts, the automatic patching of the rest of the
	// fleet continues.
	Limited bool `json:"limited,omitempty"`
	// FailedPlacement is the ID of the placement whose failure made the planner halt or roll back the
	// rollout of a module. Its last log lines are in the NodeReport of its node.
	FailedPlacement string `json:"failed_placement_id,omitempty"`
	// RollbackOf is the ID of the rollout that this one undoes.
	RollbackOf string `json:"rollback_of,omitempty"`
	// RollbackReason is the Reason of that rollout, if it changed a module.
	RollbackReason string `json:"rollback_reason,omitempty"`
	// UndoRequest says who asked to undo this rollout, and why. It is zero after an automatic rollback.
	UndoRequest Cause `json:"undo_request,omitzero"`
	// Acknowledged applies only to a rollback (see RollbackOf). It is set once an operator has accepted
	// the rollback, by explicitly selecting the module version that the rollback returns to.
	Acknowledged bool `json:"acknowledged,omitempty"`
	// Undone is the newest version of the module that was replaced by an older version, or nil.
	// Each rollout of the module copies this pointer from the previous rollout, so several blueprints
	// share the value, which must not be modified.
	Undone *UndoneVersion `json:"undone,omitempty"`

	StartedAt time.Time `json:"started_at"`
	// ProgressAt is when the rollout last advanced or changed state.
	ProgressAt time.Time `json:"progress_at"`
	// ResumedAt is when an operator last resumed the rollout. Deadlines restart then.
	ResumedAt time.Time `json:"resumed_at,omitzero"`
	// Forced is an operator's emergency override: the rollout ignores the disruption
	// budget, its batch size and failures.
	Forced bool `json:"forced,omitempty"`
	// IgnoresWindows is set if an operator lets the rollout proceed outside the maintenance
	// windows. Unlike Forced, it leaves the disruption budget in effect.
	IgnoresWindows bool `json:"ignores_windows,omitempty"`

	// Total is the number of placements or nodes to change. Started counts those on which the
	// change has begun, including those on which it has failed. Verified counts those that have the
	// change and have stayed healthy for the minimum time; only these count as updated.
	Total    int `json:"total"`
	Started  int `json:"started"`
	Verified int `json:"verified"`
	// Deferred lists the IDs of nodes that were skipped because they are disconnected
	// or drained.
	Deferred []string `json:"deferred,omitempty"`
}

// An UndoneVersion is a version of a module that was replaced by an older version.
type UndoneVersion struct {
	Version int64 `json:"version"`
	// Unaccepted is set if the version was rolled back, and no operator has since accepted that by
	// selecting an older version. Reason then says why the version was rolled back.
	Unaccepted bool   `json:"unaccepted,omitempty"`
	Reason     string `json:"reason,omitempty"`
	// RevokedKeys lists the SSH keys that this version removed. They stay removed: placements that
	// return to an older version do not get these keys back.
	RevokedKeys []resource.Access `json:"revoked_keys,omitempty"`
	// Keys holds the SSH keys that this version declares, followed by those of each older version from which the
	// module has gone further back. A user who has lost a key keeps these instead. It is empty if muster 0.1.0
	// undid the version.
	Keys []DeclaredKeys `json:"keys,omitempty"`
}

// DeclaredKeys holds the SSH keys that a version of a module declares.
type DeclaredKeys struct {
	Version int64 `json:"version"`
	// Users has the lines of authorized_keys by user name. Names and lines are templates.
	Users map[string][]string `json:"users,omitempty"`
	// Values has the module's defaults for the values that those templates use.
	Values map[string]string `json:"values,omitempty"`
}

// ReplacedKeys holds the SSH keys that a placement's users have in place of those of its revision.
type ReplacedKeys struct {
	// Version is the version of the module that declares the keys.
	Version int64 `json:"version"`
	// Users has all lines of authorized_keys for each user who has lost a key. Names and lines are templates
	// in which only the labels and values are filled in.
	Users map[string][]string `json:"users"`
	// Inputs has those of the labels and values that the placement itself has yet to get.
	Inputs map[string]string `json:"inputs,omitempty"`
}

// Accepted returns a copy of u that no longer needs an operator's attention.
func (u UndoneVersion) Accepted() *UndoneVersion {
	u.Unaccepted, u.Reason = false, ""
	return &u
}

// Revocations returns the SSH keys that must be withheld from placements of the given module version,
// although that version declares them. declaredKeys lists the keys that the version grants. If the
// version is older than u.Version, the result has a revocation for each of those keys that is in
// u.RevokedKeys. Otherwise, or if u is nil, the result is nil.
func (u *UndoneVersion) Revocations(version int64, declaredKeys []resource.Access) (all []resource.Revocation) {
	if u == nil || version >= u.Version {
		return nil
	}
	for _, a := range declaredKeys {
		if slices.Contains(u.RevokedKeys, a) {
			all = append(all, resource.Revocation{Access: a, Version: u.Version})
		}
	}
	return all
}

// Title names the rollout in messages.
func (r Rollout) Title() string {
	if r.Kind == RolloutModule {
		return fmt.Sprintf("rollout of %s version %d", r.Module, r.To.Version)
	}
	if r.Kind == RolloutInputs && r.RollbackOf != "" {
		return fmt.Sprintf("rollback of %s of %s", DescribeInputs(r.Inputs), r.Module)
	}
	if r.Kind == RolloutInputs {
		return fmt.Sprintf("rollout of %s to %s", DescribeInputs(r.Inputs), r.Module)
	}
	if r.Patch != nil {
		return "patch rollout " + r.ID
	}
	if r.Kind == RolloutOwn {
		return "rollout of the own resources of " + r.Own.Node
	}
	if r.Image.Name != "" {
		return "rollout of image " + r.Image.Name
	}
	return fmt.Sprintf("%s rollout %s", r.Kind, r.ID)
}

// Ref returns what names the rollout in a command while it is active: its module if it changes a version,
// and otherwise its ID.
func (r Rollout) Ref() string {
	if r.Kind == RolloutModule {
		return r.Module
	}
	return r.ID
}

// DescribeOrder returns Groups in words, as in "env=staging (now), then the rest". It is "" if r has no order.
func (r Rollout) DescribeOrder() string {
	if len(r.Groups) == 0 {
		return ""
	}
	groups := append(slices.Clone(r.Groups), "the rest")
	if !r.State.Ended() && r.Group < len(groups) {
		groups[r.Group] += " (now)"
	}
	return strings.Join(groups, ", then ")
}

// CanBeUndone reports whether the rollout of a module has something to return to.
func (r Rollout) CanBeUndone() bool {
	if r.Kind == RolloutInputs {
		return r.RollbackOf == "" && !r.Revokes
	}
	return r.From.Version != 0 && r.From.Version != r.To.Version
}

// WithholdsInputs reports whether r, a rollout of the target blueprint, keeps desired inputs from placements
// because they were rolled back.
func (r Rollout) WithholdsInputs() bool { return r.RollbackOf != "" && len(r.Inputs) > 0 }

// A Revision identifies the module version at one end of a rollout.
type Revision struct {
	Version int64 `json:"version"`
	// Secrets is set only in the rollouts of muster 0.1.0, which changed versions and secrets together.
	Secrets map[string]int64 `json:"secrets,omitempty"`
}

// A RolloutFilter selects rollouts.
type RolloutFilter struct {
	Paging
	Module string `query:"module" maxLength:"256" doc:"Name of a module"`
	Active bool   `query:"active" doc:"Only rollouts that have not ended"`
	// Inputs selects the rollouts that carry the current values of some inputs to placements, or have failed
	// to. It lists their names with commas. A name that ends in a dot stands for all that begin with it. The
	// rollouts come in one page, and one that the planner has yet to start has no ID.
	//
	// A placement that no rollout takes a label to is also listed, without an ID and with a Reason. Its state is
	// RolloutHalted if it keeps the value of a deleted label. If it has yet to leave its node because of the label, the
	// state is RolloutProgressing, or RolloutStalled while something prevents that. If the label selects
	// it and it is starting, the state is RolloutProgressing, or RolloutHalted with FailedPlacement once it has failed.
	Inputs string `query:"inputs" maxLength:"4096" doc:"Only rollouts of the current values of these inputs, such as secret_NAME,values."`
	Nodes  string `query:"nodes" maxLength:"4096" doc:"With inputs, only rollouts that change a placement on the nodes with these IDs"`
}

// A RolloutRequest pauses or undoes a rollout.
type RolloutRequest struct {
	Reason string `json:"reason,omitempty"`
	// Confirm names the modules whose Impact is accepted. Only an undo has an impact.
	Confirm []string `json:"confirm,omitempty"`
}

// A ResumeRolloutRequest resumes a rollout. Force sets Rollout.Forced, and IgnoreWindows
// sets Rollout.IgnoresWindows. Each requires a reason.
type ResumeRolloutRequest struct {
	Force         bool   `json:"force,omitempty"`
	IgnoreWindows bool   `json:"ignore_windows,omitempty"`
	Reason        string `json:"reason,omitempty"`
	// AcceptDifferences names the nodes on which the operator accepts losing the services and workloads
	// that RolloutNode.Difference lists. Each entry is the RolloutNode.DifferenceCode of one such node.
	AcceptDifferences []string `json:"accept_differences,omitempty"`
	// Confirm names the modules whose Impact is accepted. Only Force has an impact.
	Confirm []string `json:"confirm,omitempty"`
}

// A RolloutDetail is a rollout with its current progress. If a newer rollout has followed it, the
// fields that describe progress are empty.
type RolloutDetail struct {
	Rollout
	// StartedBy says who asked for the change, and why. It is zero once the audit entry of that
	// request has been archived.
	StartedBy  Cause              `json:"started_by,omitzero"`
	Placements []RolloutPlacement `json:"placements,omitempty"`
	// Changes is the diff of a rollout to a module's placements: the fields of the module, and the labels and
	// values of nodes that it uses. It never has the value of a secret.
	Changes []ObjectChange `json:"changes,omitempty"`
	// Versions holds the package versions that a patch rollout has chosen, so that nodes with the same
	// package sources get the same versions. It is keyed by NodePatch.Sources and then by package name.
	Versions map[string]map[string]string `json:"versions,omitempty"`
	// Next lists the steps that the planner would take if it ran now. Waits lists the conditions that
	// the rollout is waiting for, and Refused lists the steps that need an operator.
	Next    []PlanLine `json:"next,omitempty"`
	Waits   []PlanLine `json:"waits,omitempty"`
	Refused []PlanLine `json:"refused,omitempty"`
	// Stopped names the operator who stopped planning, and the reason. No rollout
	// advances until planning resumes.
	Stopped string `json:"stopped,omitempty"`
}

// A RolloutPlacement is the progress of a rollout on one placement.
type RolloutPlacement struct {
	ID       string            `json:"placement_id"`
	Name     string            `json:"name"`
	NodeID   string            `json:"node_id"`
	Node     string            `json:"node"` // human-readable
	Version  int64             `json:"version"`
	Progress PlacementProgress `json:"progress"`
	Reason   string            `json:"reason,omitempty"`
}

// PlacementProgress is how far a rollout has come on one placement.
type PlacementProgress string

const (
	ProgressPending   PlacementProgress = "pending"   // not changed yet
	ProgressDeferred  PlacementProgress = "deferred"  // its node is disconnected or drained
	ProgressStopped   PlacementProgress = "stopped"   // an operator has stopped its virtual machine
	ProgressStarting  PlacementProgress = "starting"  // changed, and not healthy yet
	ProgressVerifying PlacementProgress = "verifying" // healthy, but not yet for the minimum time
	ProgressVerified  PlacementProgress = "verified"
	ProgressUnhealthy PlacementProgress = "unhealthy"
)
