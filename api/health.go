package api

import (
	"time"

	"muster.internal/api/resource"
)

// HealthStatus summarizes the health of a placement.
type HealthStatus string

const (
	Healthy        HealthStatus = "healthy"  // available
	HealthPending  HealthStatus = "pending"  // assigned to a node, but never started
	HealthStarting HealthStatus = "starting" // started or changed recently, and not yet available
	HealthStopped  HealthStatus = "stopped"  // kept stopped on purpose, as on a drained node or by an operator
	HealthFlapping HealthStatus = "flapping" // interrupted repeatedly, so each recovery counts only after a delay
	Unhealthy      HealthStatus = "unhealthy"
	// HealthUnknown means that the placement's node is disconnected or has yet to report after a
	// restart, or that the placement's last reported health is outdated.
	HealthUnknown HealthStatus = "unknown"
)

// FleetHealth is the health of the fleet at one moment, as the planner sees it.
type FleetHealth struct {
	Modules    map[string]ModuleStatus    `json:"modules"`    // desired modules, by name
	Nodes      map[string]NodeStatus      `json:"nodes"`      // by node ID; excludes decommissioned nodes
	Placements map[string]PlacementStatus `json:"placements"` // by placement ID; excludes ended placements
	// HandOvers lists the placements for which the module's evacuate or forget command is in
	// progress.
	HandOvers []HandOverStatus `json:"hand_overs,omitempty"`
	// LeftBehind lists the data that ended placements have left on their nodes, and that no operator
	// has given up yet with "muster module release".
	LeftBehind []PlacementData `json:"left_behind,omitempty"`
	// Warnings lists what modules report about their applications, by module.
	Warnings []ModuleWarning `json:"warnings,omitempty"`
}

// A PlacementStatus is the health of a placement in the target blueprint.
type PlacementStatus struct {
	Health HealthStatus `json:"health,omitempty"`
	Reason string       `json:"health_reason,omitempty"` // why it is not healthy
	// FailedResources lists the placement's resources that failed in the agent's last apply.
	FailedResources []resource.Ref `json:"failed_resources,omitempty"`
	// DNS is empty if the fleet has no DNS module, or the placement has no port or is stopped.
	DNS DNSStatus `json:"dns,omitempty"`
	// HandOver summarizes the progress of the module's evacuate or forget command for this placement
	// (see HandOverStatus). It is empty if neither is in progress.
	HandOver string `json:"hand_over,omitempty"`
	// Warnings holds the Warning.Code of each current warning about the placement.
	Warnings []string `json:"warnings,omitempty"`
}

// A ModuleStatus counts the placements of a module.
type ModuleStatus struct {
	Desired int `json:"desired"` // placements that the module asks for, less the virtual machines that operators have stopped
	Updated int `json:"updated"` // placements that have the desired version, and were verified with it
	Healthy int `json:"healthy"` // healthy placements of any version
	Minimum int `json:"minimum"` // placements that must stay available during a change
	// Down is set if the module should run and has no available placement, even if Minimum is 0.
	Down bool `json:"down,omitempty"`
	// Returning counts the placements that have yet to report, or to start, after a restart of their node or of musterd.
	Returning int `json:"returning,omitempty"`
	// Rollout is the state of the module's latest rollout, if it has one.
	Rollout RolloutState `json:"rollout,omitempty"`
}

// A NodeStatus summarizes the latest reports of a node's agent.
type NodeStatus struct {
	Placements int `json:"placements"`
	Healthy    int `json:"healthy"` // how many of the placements are healthy
	// Outcome is the outcome of the agent's last attempt to apply the node's declaration, or empty
	// if there was none. If the attempt did not succeed, Cause is the first resource whose own
	// outcome equals Outcome.
	Outcome         resource.Outcome `json:"outcome,omitempty"`
	Cause           resource.Ref     `json:"cause,omitempty"`
	FailedResources int              `json:"failed_resources,omitempty"`
	// Reverted says which changes the agent has reverted and why. It is empty if there are none.
	Reverted string `json:"reverted,omitempty"`
	// RecurringDrift is the first resource that something outside muster keeps changing.
	RecurringDrift resource.Ref `json:"recurring_drift,omitempty"`
	// Unreleased is the first resource that the agent cannot remove or stop.
	Unreleased resource.Ref `json:"unreleased,omitempty"`
	// Jobs lists the slow changes that the agent is making, at most MaxNodeJobs.
	Jobs []Job `json:"jobs,omitempty"`
	// Withheld is the first user account that has less access than the declaration in effect gives
	// it. The agent withholds that access because a later change has revoked it.
	Withheld resource.Ref `json:"withheld,omitempty"`
	Pool     string       `json:"pool,omitempty"`  // health of the storage pool, if there is one
	Scrub    *Scrub       `json:"scrub,omitempty"` // scrub of the storage pool
	// PoolNeedsAttention is set unless the pool is healthy and there is nothing more to say about it.
	PoolNeedsAttention bool `json:"pool_needs_attention,omitempty"`
	// AgentRollback is set if an update of the agent failed, and the previous version runs instead.
	AgentRollback *resource.AgentRollback `json:"agent_rollback,omitempty"`
}

// MaxNodeJobs limits NodeStatus.Jobs, because the node decides how many it reports.
const MaxNodeJobs = 10

// A Job is slow work of an agent on one resource, such as a download or the start of a service.
type Job struct {
	Ref   resource.Ref `json:"ref"`
	Text  string       `json:"text"`  // what the agent is doing, and since when
	Since time.Time    `json:"since"` // by the node's clock
}

// A HealthGap is the reason why a node's last health report cannot be relied on.
type HealthGap string

const (
	HealthDisconnected  HealthGap = "disconnected"
	HealthUnconfirmed   HealthGap = "unconfirmed"    // the musterd that the agent last polled has restarted or fallen silent
	HealthBeforeRestart HealthGap = "before_restart" // the report is from an earlier boot of the node
)

// String describes the gap from the point of view of a placement.
func (g HealthGap) String() string {
	switch g {
	case HealthDisconnected:
		return "its node is disconnected"
	case HealthUnconfirmed:
		return "its node has not reported since its musterd restarted or fell silent"
	case HealthBeforeRestart:
		return "its node has restarted, and has not reported its health since"
	}
	return string(g)
}

// WhyHealthIsUnknown returns the reason why the stored health results of a node may be out of date,
// or "" if they are current. link is the node's connection status, and may be nil. All code that
// shows or uses stored health results must call this function, so as not to rely on outdated ones.
func WhyHealthIsUnknown(link *NodeLink, stored []PlacementHealth) HealthGap {
	switch {
	case link == nil:
		return ""
	case !link.Linked:
		return HealthDisconnected
	case link.Unconfirmed:
		return HealthUnconfirmed
	// When a node restarts, Unknown is set in all of its stored results, so checking the first is enough.
	case len(stored) > 0 && stored[0].Unknown != "":
		return HealthBeforeRestart
	}
	return ""
}
