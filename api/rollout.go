package api

import (
	"maps"
	"time"

	"muster.internal/api/module"
)

// RolloutKind is what a rollout changes.
type RolloutKind string

const (
	RolloutModule RolloutKind = "module" // updates the placements of one module
	RolloutReboot RolloutKind = "reboot" // reboots nodes, optionally into another image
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
	// Reason is why the rollout is stalled, paused, halted or rolled back.
	Reason string `json:"reason,omitempty"`

	// Module, From and To describe a module rollout. From is the last revision that was
	// rolled out completely, and is zero for a module's first version.
	Module string   `json:"module,omitempty"`
	From   Revision `json:"from,omitzero"`
	To     Revision `json:"to,omitzero"`
	// RollbackOf is the ID of the rollout that this one undoes.
	RollbackOf string `json:"rollback_of,omitempty"`

	StartedAt time.Time `json:"started_at"`
	// ProgressAt is when the rollout last advanced or changed state.
	ProgressAt time.Time `json:"progress_at"`
	// ResumedAt is when an operator last resumed the rollout. Deadlines restart then.
	ResumedAt time.Time `json:"resumed_at,omitzero"`
	// Forced is an operator's emergency override: the rollout ignores the disruption
	// budget, its batch size and failures.
	Forced bool `json:"forced,omitempty"`

	// Total is the number of placements or nodes to change. Updated of them have been
	// changed, and Verified of those have stayed healthy for the minimum time.
	Total    int `json:"total"`
	Updated  int `json:"updated"`
	Verified int `json:"verified"`
	// Deferred lists the IDs of nodes that were skipped because they are disconnected
	// or drained.
	Deferred []string `json:"deferred,omitempty"`
}

// A Revision is a version of a module, together with the versions of the secrets whose
// change restarts it.
type Revision struct {
	Version int64            `json:"version"`
	Secrets map[string]int64 `json:"secrets,omitempty"`
}

// Equal reports whether two revisions are the same.
func (r Revision) Equal(o Revision) bool {
	return r.Version == o.Version && maps.Equal(r.Secrets, o.Secrets)
}

// A Budget limits voluntary disruption across the fleet. Each module also has its own
// limits: place.minimum and rollout.batch.
type Budget struct {
	// MaxUnavailable is how many nodes may be drained, rebooting or being emptied for
	// removal at once. Empty means no limit.
	MaxUnavailable module.Amount `json:"max_unavailable"`
	// Domain is an optional label, such as rack. All unavailable nodes must then have
	// the same value for it.
	Domain string `json:"domain,omitempty"`
	// MinHealthySeconds is how long a placement must stay healthy after a start or
	// restart before muster relies on it, unless its module sets rollout.min_healthy.
	MinHealthySeconds int `json:"min_healthy_seconds"`
}

// DefaultBudget is the budget of a new fleet.
var DefaultBudget = Budget{MaxUnavailable: "10%", MinHealthySeconds: 15}
