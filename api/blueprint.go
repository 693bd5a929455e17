package api

import (
	"context"
	"time"

	"muster.internal/api/module"
)

// BlueprintService manages blueprints and the target, which is the blueprint being executed.
type BlueprintService interface {
	// Blueprints returns up to limit current and former targets, newest first. If before is not 0,
	// it returns only lower numbers.
	Blueprints(ctx context.Context, before int64, limit int) ([]BlueprintEntry, error)
	// Blueprint returns a blueprint by number, by ID, or by the name "target".
	Blueprint(ctx context.Context, ref string) (BlueprintDetail, error)
	// BlueprintDiff compares two blueprints. An empty from selects the parent of to.
	BlueprintDiff(ctx context.Context, from, to string) (BlueprintDiff, error)
	// Target returns the current target and whether planning is enabled.
	Target(ctx context.Context) (BlueprintTarget, error)
	// SetTarget restores the content of an older blueprint. It creates a child of the current
	// target, because agents reject generations older than their own. Planning must be stopped, or
	// the planner would return to the desired modules.
	SetTarget(ctx context.Context, n SetTargetRequest) (BlueprintEntry, error)
	// SetPlanning enables or stops planning. The target is executed either way.
	SetPlanning(ctx context.Context, c PlanningChange) (BlueprintTarget, error)
	// PruneBlueprints deletes all blueprints except the target and p.Keep of its ancestors.
	PruneBlueprints(ctx context.Context, p BlueprintPrune) (BlueprintsPruned, error)
}

// A Blueprint is what a whole fleet shall be. It never changes: whoever wants
// something else makes its child.
type Blueprint struct {
	ID        string    `json:"blueprint_id"`
	Parent    string    `json:"parent_id,omitempty"` // empty: the first
	CreatedAt time.Time `json:"made_at"`
	Reason    string    `json:"why,omitempty"`
	// Modules are every version that one of its placements has, by name and
	// version: a blueprint needs nothing else to be read.
	Modules []module.Module `json:"modules"`
	Nodes   []BlueprintNode `json:"nodes"` // by id
}

// A BlueprintNode is one node's share of a blueprint.
type BlueprintNode struct {
	ID       string    `json:"node_id"`
	Hostname string    `json:"hostname,omitempty"`
	Address  string    `json:"address,omitempty"`
	State    NodeState `json:"state"`
	// Generation is that of its declaration; 0: it was never told anything. It
	// grows with every change of what it is told, a module's version included.
	Generation int64 `json:"generation"`
	// IDCounter counts the ids that came from this node's stream, so that none comes
	// twice.
	IDCounter  int64                `json:"drawn"`
	Placements []BlueprintPlacement `json:"placements,omitempty"`
	Disks      []BlueprintDisk      `json:"disks,omitempty"` // that are on their way out
}

// A BlueprintPlacement is a placement as a blueprint has it.
type BlueprintPlacement struct {
	Placement
	Name    string `json:"name"` // one label of a DNS name
	Number  int    `json:"number,omitempty"`
	Version int64  `json:"version"`
	// First: it came when there was no other replica of its module. It is the one that
	// may begin with nothing; all others have somebody to join.
	First bool `json:"first,omitempty"`
	// Disk is the durable disk that it is on, Transient the one it can lose; their
	// identities are how a host finds them.
	Disk              string `json:"disk_id,omitempty"`
	DiskIdentity      string `json:"disk_identity,omitempty"`
	Transient         string `json:"transient_disk_id,omitempty"`
	TransientIdentity string `json:"transient_disk_identity,omitempty"`
	// Port is its own of its module's, for life: nothing else on its node has it.
	Port int `json:"port,omitempty"`
	// Since is the generation as of which its node is told of it, as it is now.
	Since int64 `json:"since,omitempty"`
	// Held: its room is kept, and its node is not told of it.
	Held bool `json:"held,omitempty"`
	// AsOf is the generation as of which its node is told of it no longer; Ready,
	// that it is certainly gone from there, and can be cleaned up after.
	AsOf  int64 `json:"as_of,omitempty"`
	Ready bool  `json:"ready,omitempty"`
	// Replaces is the placement that it came in the stead of.
	Replaces string `json:"replaces,omitempty"`
}

// Declared tells whether its node is told to have it.
func (p *BlueprintPlacement) Declared() bool {
	return !p.Held && (p.State == PlacementReserved || p.State == PlacementPlaced || p.State == PlacementMoving)
}

// Gone tells whether nothing of it can be left on its node.
func (p *BlueprintPlacement) Gone() bool {
	return p.Ready && (p.State == PlacementRemoved || p.State == PlacementLost)
}

// A BlueprintDisk is a disk that is on its way out: nothing uses it as of a
// generation, and once that is certain it is ready to be decommissioned.
type BlueprintDisk struct {
	ID     string `json:"disk_id"`
	Unused bool   `json:"unused,omitempty"` // by every placement, as of a generation
	AsOf   int64  `json:"as_of,omitempty"`
	Ready  bool   `json:"ready,omitempty"`
}

// A BlueprintDiff is what differs between two blueprints.
type BlueprintDiff struct {
	From    string                `json:"from"`
	To      string                `json:"to"`
	Modules []BlueprintDifference `json:"modules,omitempty"`
	Nodes   []BlueprintNodeDiff   `json:"nodes,omitempty"`
}

// A BlueprintNodeDiff is what differs of one node.
type BlueprintNodeDiff struct {
	BlueprintDifference
	Placements []BlueprintDifference `json:"placements,omitempty"`
	Disks      []BlueprintDifference `json:"disks,omitempty"`
}

// A BlueprintDifference is one thing that came, went or is otherwise.
type BlueprintDifference struct {
	Change string `json:"change"` // added, removed, changed
	ID     string `json:"id"`
	Name   string `json:"name"` // for people
	// Fields are those that are otherwise; of what came or went, those that say
	// the most.
	Fields []FieldChange `json:"fields,omitempty"`
}

// A FieldChange is a field before and after.
type FieldChange struct {
	Field string `json:"field"`
	From  string `json:"from,omitempty"`
	To    string `json:"to,omitempty"`
}

// A SetTargetRequest names the blueprint whose content is to be the target again.
type SetTargetRequest struct {
	Blueprint string `json:"blueprint"` // number or id
	Reason    string `json:"reason"`
}

// A PlanningChange allows or stops planning. Whoever stops it says why.
type PlanningChange struct {
	Planning bool   `json:"planning"`
	Reason   string `json:"reason,omitempty"`
}

// A BlueprintPrune says how many ancestors of the target are kept.
type BlueprintPrune struct {
	Keep int64 `json:"keep"`
}

// BlueprintsPruned says how many blueprints were forgotten.
type BlueprintsPruned struct {
	Deleted int64 `json:"deleted"`
}

// A BlueprintEntry is a blueprint as lists have it. Each was the target once;
// they are numbered in the order in which they were.
type BlueprintEntry struct {
	Number    int64     `json:"number"`
	ID        string    `json:"blueprint_id"`
	Parent    string    `json:"parent_id,omitempty"`
	CreatedAt time.Time `json:"created_at"`
	CreatedBy string    `json:"created_by"`
	Reason    string    `json:"reason,omitempty"`
	// Changes are how many lines its report has of what was done.
	Changes int64 `json:"changes"`
	Target  bool  `json:"target,omitempty"`
}

// A BlueprintDetail is a blueprint with the report of its plan.
type BlueprintDetail struct {
	BlueprintEntry
	Blueprint Blueprint  `json:"blueprint"`
	Report    PlanReport `json:"report"`
}

// A BlueprintTarget says which blueprint is to be made true, and whether
// planners may go on from it.
type BlueprintTarget struct {
	Number int64  `json:"number"`                 // 0: there is none yet
	ID     string `json:"blueprint_id,omitempty"` // empty: there is none yet
	// Planning is false when an operator stopped it, for a reason.
	Planning bool       `json:"planning"`
	SetAt    *time.Time `json:"set_at,omitempty"` // when planning was allowed or stopped last
	SetBy    string     `json:"set_by,omitempty"`
	Reason   string     `json:"reason,omitempty"`
}
