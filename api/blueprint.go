package api

import (
	"context"
	"time"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// BlueprintService manages blueprints and the target, which is the blueprint being executed.
type BlueprintService interface {
	// Blueprints returns one page of the blueprints that are or were the target, newest
	// first. The cursor is a blueprint number.
	Blueprints(ctx context.Context, f BlueprintFilter) (Page[BlueprintEntry], error)
	// Blueprint returns a blueprint by number, by ID, or by the name "target".
	Blueprint(ctx context.Context, ref string) (BlueprintDetail, error)
	// BlueprintDiff compares two blueprints. If the first is given as "", it compares the second
	// blueprint with its parent.
	BlueprintDiff(ctx context.Context, from, to string) (BlueprintDiff, error)
	// Target returns the target blueprint and whether planning is enabled.
	Target(ctx context.Context) (BlueprintTarget, error)
	// SetTarget restores the content of an older blueprint. It copies that content into a new child
	// of the current target, because an agent rejects a declaration whose generation number is lower
	// than that of its current declaration.
	// Planning must be stopped first, or the planner would change the fleet back to the desired
	// modules.
	SetTarget(ctx context.Context, n SetTargetRequest) (BlueprintEntry, error)
	// SetPlanning enables or stops planning. The target blueprint is executed either
	// way.
	SetPlanning(ctx context.Context, c PlanningChange) (BlueprintTarget, error)
	// PruneBlueprints deletes all blueprints except the target and p.Keep of its ancestors.
	PruneBlueprints(ctx context.Context, p BlueprintPrune) (BlueprintsPruned, error)
}

// The operations of BlueprintService.
var (
	OpBlueprints = &Operation{
		Route: "GET /v1/blueprints", Actions: []Action{ActPlanRead},
		ID: "list-blueprints", Summary: "List current and former target blueprints, newest first",
	}
	OpBlueprint = &Operation{
		Route: "GET /v1/blueprints/{ref}", Actions: []Action{ActPlanRead},
		ID: "get-blueprint", Summary: "Get a blueprint and its plan report",
		Params: Params{"ref": blueprintRefParam},
	}
	OpBlueprintDiff = &Operation{
		Route: "GET /v1/blueprints/{ref}/diff", Actions: []Action{ActPlanRead},
		ID: "diff-blueprint", Summary: "Compare two blueprints",
		Limits: Limits{Queue: ExpensiveQueue},
		Params: Params{
			"from": `query:"from" maxLength:"64" doc:"Blueprint number, ID, or target; by default, the parent"`,
			"to":   blueprintRefParam,
		},
	}
	OpTarget = &Operation{
		Route: "GET /v1/target", Actions: []Action{ActPlanRead},
		ID: "get-target", Summary: "Get the target blueprint and whether planning is enabled",
		Limited: LimitedUnaffected,
	}
	OpSetTarget = &Operation{
		Route: "PUT /v1/target", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "set-target", Summary: "Restore an older blueprint as the target; planning must be stopped",
		Timeout: LongTimeout,
	}
	OpSetPlanning = &Operation{
		Route: "PUT /v1/planning", Actions: []Action{ActPlanChange},
		ID: "set-planning", Summary: "Enable planning, or stop it with a reason",
	}
	OpPruneBlueprints = &Operation{
		Route: "POST /v1/blueprints/prune", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "prune-blueprints", Summary: "Delete old blueprints; the target is always kept",
	}
)

const blueprintRefParam = `path:"ref" maxLength:"64" doc:"Blueprint number, ID, or target"`

// A Blueprint is the desired state of the whole fleet. Blueprints are immutable: a
// change creates a child blueprint.
type Blueprint struct {
	ID        string    `json:"blueprint_id"`
	Parent    string    `json:"parent_id,omitempty"` // ID of the parent blueprint; empty for the first blueprint
	CreatedAt time.Time `json:"made_at"`
	Reason    string    `json:"why,omitempty"`
	// Modules holds every module version that a placement uses, sorted by name and
	// version, so that the blueprint is self-contained.
	Modules []module.Module `json:"modules"`
	Nodes   []BlueprintNode `json:"nodes"` // sorted by ID
	// Rollouts holds the latest rollout of each desired module's version, then those of inputs, and then the
	// others. If a rollout disappears from this list before it has ended, a newer change has superseded it.
	Rollouts []Rollout `json:"rollouts,omitempty"`
	// Guests holds the virtual machines of all modules, sorted by module and number.
	Guests []Guest `json:"guests,omitempty"`
	// Groups holds the lists of placements that template variables such as peers stand for. The key
	// is a digest of the list, by which BlueprintPlacement.Inputs refers to it.
	Groups map[string][]GroupMember `json:"groups,omitempty"`
	DNS    *DNSZone                 `json:"dns,omitempty"`
	// Shared holds, by name, the current versions of two lists that many nodes receive: the DNS zone
	// and the peers of the overlay network. A list that was never used has no version. The lists
	// themselves are derived from the field DNS and from each node's Overlay.
	Shared map[string]SharedVersion `json:"shared,omitempty"`
	// LastOverlayAddress is the overlay address that was assigned most recently.
	LastOverlayAddress string `json:"last_overlay_address,omitempty"`
}

// A GroupMember is a placement as it appears in template variables such as
// peers.addresses.
type GroupMember struct {
	ID      string `json:"placement_id"`
	Name    string `json:"name"`
	Node    string `json:"node_id,omitempty"`
	Disk    string `json:"disk_id,omitempty"`
	Address string `json:"address,omitempty"`
	Number  int    `json:"number,omitempty"`
	Port    int    `json:"port,omitempty"`
}

// A BlueprintNode is one node's part of a blueprint.
type BlueprintNode struct {
	ID       string `json:"node_id"`
	Hostname string `json:"hostname,omitempty"`
	Address  string `json:"address,omitempty"`
	// AddressAt is when Address last changed from one address to another.
	AddressAt time.Time `json:"address_at,omitzero"`
	// Overlay is the node's membership of the WireGuard overlay network, or nil if the node has
	// never had an overlay address. It is shared between blueprints and must not be modified.
	Overlay *OverlayMember `json:"overlay,omitempty"`
	// Variables holds the labels and values that muster 0.1.0 recorded for the node, by variable name. It
	// serves the placements whose Inputs lack them.
	Variables map[string]string `json:"variables,omitempty"`
	State     NodeState         `json:"state"`
	// Generation is the generation of the node's declaration, or 0 if it never had one.
	// It increases with every change to the declaration, including a new module
	// version.
	Generation int64 `json:"generation"`
	// IDCounter is the number of IDs that the planner has generated from this node's seeded random
	// stream. The next plan continues the stream from there, so that no ID repeats.
	IDCounter  int64                `json:"drawn"`
	Placements []BlueprintPlacement `json:"placements,omitempty"`
	Disks      []BlueprintDisk      `json:"disks,omitempty"` // disks that are being removed
	// ReportedData is data that the node had from a declaration which the database lost. It is protected
	// until an operator releases it. The list is shared between blueprints.
	ReportedData []PlacementData `json:"reported_data,omitempty"`
}

// A BlueprintPlacement is a placement as recorded in a blueprint.
type BlueprintPlacement struct {
	Placement
	Name    string `json:"name"` // a single DNS label
	Number  int    `json:"number,omitempty"`
	Version int64  `json:"version"`
	// First is set if the module had no other replica when this placement was created. Only such a
	// replica may start without data; every other replica joins an existing one. If the module uses
	// placement.first, the mark is cleared once the replica has been up.
	First bool `json:"first,omitempty"`
	// Unasked is set once the node's declaration says that the placement starts after a boot without
	// asking the control plane. Declarations from before version 0.2.0 do not say so.
	Unasked bool `json:"unasked,omitempty"`
	// Disk is the ID of the disk that holds the placement's durable data. Transient is the ID of
	// the disk for data that the placement can afford to lose. The agent finds the two disks by
	// DiskIdentity and TransientIdentity; see Disk.Identity.
	Disk              string `json:"disk_id,omitempty"`
	DiskIdentity      string `json:"disk_identity,omitempty"`
	Transient         string `json:"transient_disk_id,omitempty"`
	TransientIdentity string `json:"transient_disk_identity,omitempty"`
	// Port is allocated from the module's ports for the placement's lifetime, and is
	// unique on the node.
	Port int `json:"port,omitempty"`
	// Since is the first generation of the node's declaration that contains the
	// placement in its current form.
	Since int64 `json:"since,omitempty"`
	// AsOf is the first generation of the node's declaration that stops or omits the placement.
	AsOf int64 `json:"as_of,omitempty"`
	// RunState is omitted while the placement is declared as running.
	RunState RunState `json:"run_state,omitempty"`
	// Replaces is the ID of the placement that this one replaces.
	Replaces string `json:"replaces,omitempty"`
	// Guest is the ID of the entry in Blueprint.Guests that the placement runs.
	Guest string `json:"guest_id,omitempty"`
	// Version, Inputs and Secrets are the placement's revision, which only a rollout changes. Inputs
	// holds the values of template variables, and Secrets the versions of secrets. For a variable that
	// lists placements, such as peers, the value in Inputs is a key of Blueprint.Groups. Both leave out
	// what reaches all placements at once, such as a list that restarts and reloads nothing.
	Inputs  map[string]string `json:"inputs,omitempty"`
	Secrets map[string]int64  `json:"secrets,omitempty"`
	// Changes lists the changes of Inputs and Secrets that rollouts make, sorted by name. It is shared
	// between blueprints.
	Changes []InputChange `json:"changes,omitempty"`
	// Dependents lists the IDs of the placements on the same node that depend on this one, and were
	// healthy when a rollout last changed it. It is shared between blueprints.
	Dependents []string `json:"dependents,omitempty"`
	// Revocations lists the accounts and groups that the placement's version grants, and that were taken away while a
	// pause of its node or a halt kept the placement from being updated. It is shared between blueprints.
	Revocations []resource.Revocation `json:"revocations,omitempty"`
	// Keys is set while the placement's revision declares an SSH key that has been revoked. It is shared
	// between blueprints.
	Keys *ReplacedKeys `json:"keys,omitempty"`
	// Unselected is set if the placement grants no access, because only a pause of its node has kept it from
	// being removed. Reselected is the generation in which that last ended.
	Unselected bool  `json:"unselected,omitempty"`
	Reselected int64 `json:"reselected,omitempty"`
	// Unverified is set from a start or restart until the placement has stayed healthy for as long
	// as a rollout requires. It is shared between blueprints and must not be modified.
	Unverified *Verification `json:"unverified,omitempty"`
	// Progress times the placement's phase while that phase is one that should soon end. Flaps
	// counts how often the placement has recently stopped working. Both may be nil, are shared
	// between blueprints and must not be modified.
	Progress *PhaseProgress `json:"progress,omitempty"`
	Flaps    *Flaps         `json:"flaps,omitempty"`
	// Unlisted says why the placement is left out of the lists that other modules have of its module: it
	// is about to stop, and waits for their placements to get the new list.
	Unlisted WithdrawalCause `json:"unlisted,omitempty"`
	// MoveRequested is set on a replica that an operator has asked to leave its node.
	MoveRequested bool `json:"move_requested,omitempty"`
	// RestartRequested is set while a restart that an operator has asked for waits for the
	// disruption budget. RestartedIn is the generation of the node's declaration that last ordered
	// a restart; see resource.Workload.
	RestartRequested bool  `json:"restart_requested,omitempty"`
	RestartedIn      int64 `json:"restarted_in,omitempty"`
	// Retained is set on a placement that held data when its module was removed. If the module is
	// desired again, the placement returns with the same identity. Until then, or until an operator
	// releases the data, its node and disk cannot be removed gracefully.
	Retained bool `json:"retained,omitempty"`
	// Abandoned means that an operator has allowed the placement to end although its data has no
	// known copy. It stays set on the ended placement until an operator releases the data.
	Abandoned bool `json:"abandoned,omitempty"`
	// AbandonedFor is a module version that no longer keeps some of the placement's data. An
	// operator has allowed the placement to be updated to that version all the same.
	AbandonedFor int64 `json:"abandoned_for_version,omitempty"`
	// AbandonedPath means that an operator has allowed a change of Inputs that gives the
	// placement's data another path, and so leaves the existing data behind.
	AbandonedPath bool `json:"abandoned_path,omitempty"`
	// Evacuation, StopCheck and Forget are set while the planner waits for the result of the
	// module's evacuate, ok_to_stop or forget command. They are shared between blueprints and must
	// not be modified.
	Evacuation *Evacuation `json:"evacuation,omitempty"`
	StopCheck  *StopCheck  `json:"stop_check,omitempty"`
	Forget     *Forget     `json:"forget,omitempty"`
}

// A PhaseProgress records since when a placement has been in a transitional phase, so that the
// planner can tell when the phase is overdue.
type PhaseProgress struct {
	Phase PlacementPhase `json:"phase"`
	// Generation is the generation of the declaration that the placement is waiting for. If it
	// comes to wait for a newer generation, the phase is timed from the start again.
	Generation int64     `json:"generation,omitempty"`
	BeganAt    time.Time `json:"began_at"`
	// Overdue is empty until the phase has outlasted its deadline. It then says what the placement
	// was waiting for when the deadline passed.
	Overdue string `json:"overdue,omitempty"`
}

// Flaps counts how often a placement has recently stopped working. Only interruptions that made the
// planner change the blueprint count. After repeated interruptions, the planner waits longer and
// longer before it accepts that the placement has recovered.
type Flaps struct {
	Count int       `json:"count"`
	At    time.Time `json:"at"` // time of the latest interruption
}

// A Verification tracks a placement that was started or restarted, until it has stayed healthy for
// as long as a rollout requires.
type Verification struct {
	StartedAt time.Time `json:"started_at"`
	// Restarted is set if the placement was available before this start.
	Restarted bool `json:"restarted,omitempty"`
	// Rollouts lists the IDs of the rollouts whose changes are being verified. If it is empty, the start
	// had another cause, and counts for every rollout that has changed the placement.
	Rollouts []string `json:"rollouts,omitempty"`
	// AlreadyFailing is set if something else on the node was failing when the placement was
	// started. If the placement fails too, the cause may be the node and not the module's version.
	AlreadyFailing bool `json:"already_failing,omitempty"`
	// HealthyAt is when the control plane first saw the placement's current healthy period.
	// HealthySince is the start of that period by the node's clock. HealthySince serves only to
	// detect interruptions: if the node reports another start, the placement was unhealthy in between.
	HealthyAt     time.Time `json:"healthy_at,omitzero"`
	HealthySince  time.Time `json:"healthy_since,omitzero"`
	Interruptions int       `json:"interruptions,omitempty"`
}

// HasEnded reports whether the placement is removed or lost. It may still be running.
func (p *BlueprintPlacement) HasEnded() bool {
	return p.State == PlacementRemoved || p.State == PlacementLost
}

// LeftData reports whether the placement has ended and left data on its node that no operator has
// released yet.
func (p *BlueprintPlacement) LeftData() bool { return (p.Retained || p.Abandoned) && p.HasEnded() }

// A BlueprintDisk is a disk that is being removed. The node's declaration stops using the disk at
// generation AsOf. Ready is set once the agent has confirmed that generation; the disk can then be
// decommissioned.
type BlueprintDisk struct {
	ID     string `json:"disk_id"`
	Unused bool   `json:"unused,omitempty"` // no placement uses the disk from generation AsOf on
	AsOf   int64  `json:"as_of,omitempty"`
	Ready  bool   `json:"ready,omitempty"`
}

// A BlueprintDiff lists the differences between two blueprints.
type BlueprintDiff struct {
	From    string                `json:"from"`
	To      string                `json:"to"`
	Modules []BlueprintDifference `json:"modules,omitempty"`
	// Rollouts is empty in the diff of a plan preview, because the preview's report describes the
	// rollouts.
	Rollouts []BlueprintDifference `json:"rollouts,omitempty"`
	Nodes    []BlueprintNodeDiff   `json:"nodes,omitempty"`
}

// A BlueprintNodeDiff lists the differences in one node.
type BlueprintNodeDiff struct {
	BlueprintDifference
	Placements []BlueprintDifference `json:"placements,omitempty"`
	Disks      []BlueprintDifference `json:"disks,omitempty"`
}

// A BlueprintDifference is one object that was added, removed or changed.
type BlueprintDifference struct {
	Change string `json:"change"` // added, removed, changed
	ID     string `json:"id"`
	Name   string `json:"name"` // human-readable
	// Fields lists the fields that changed. For an added or removed object, it lists the most
	// informative fields.
	Fields []FieldChange `json:"fields,omitempty"`
}

// A FieldChange is the old and new value of a field.
type FieldChange struct {
	Field string `json:"field"`
	From  string `json:"from,omitempty"`
	To    string `json:"to,omitempty"`
}

// A SetTargetRequest names the blueprint to restore. Restoring overrides the disruption
// budget, so the request must confirm each module whose placements would restart or be removed.
type SetTargetRequest struct {
	Blueprint string `json:"blueprint"` // number or ID
	Reason    string `json:"reason"`
	// Confirm names the modules whose placements may be restarted or removed; see Impact.
	Confirm []string `json:"confirm,omitempty"`
}

// A PlanningChange enables or stops planning. Stopping requires a reason.
type PlanningChange struct {
	Planning bool   `json:"planning"`
	Reason   string `json:"reason,omitempty"`
}

// A BlueprintPrune sets how many ancestors of the target to keep.
type BlueprintPrune struct {
	Keep int64 `json:"keep"`
}

// BlueprintsPruned is the number of deleted blueprints.
type BlueprintsPruned struct {
	Deleted int64 `json:"deleted"`
}

// A BlueprintEntry summarizes a blueprint. Blueprints are numbered in the order in
// which they became the target.
type BlueprintEntry struct {
	Number    int64     `json:"number"`
	ID        string    `json:"blueprint_id"`
	Parent    string    `json:"parent_id,omitempty"`
	CreatedAt time.Time `json:"created_at"`
	CreatedBy string    `json:"created_by"`
	Reason    string    `json:"reason,omitempty"`
	// Changes is the number of changes (PlanReport.Done) that the planner made in this
	// blueprint.
	Changes int64 `json:"changes"`
	Target  bool  `json:"target,omitempty"`
}

// A BlueprintDetail is a blueprint with the report of its plan.
type BlueprintDetail struct {
	BlueprintEntry
	Blueprint Blueprint  `json:"blueprint"`
	Report    PlanReport `json:"report"`
}

// A BlueprintTarget identifies the blueprint being executed and reports whether
// planning is enabled.
type BlueprintTarget struct {
	Number int64  `json:"number"`                 // 0 if there is no target yet
	ID     string `json:"blueprint_id,omitempty"` // empty if there is no target yet
	// Planning is false if an operator stopped planning; see Reason.
	Planning bool       `json:"planning"`
	SetAt    *time.Time `json:"set_at,omitempty"` // when planning was last enabled or stopped
	SetBy    string     `json:"set_by,omitempty"`
	Reason   string     `json:"reason,omitempty"`
}

// A BlueprintFilter selects blueprints.
type BlueprintFilter struct {
	Paging
}
