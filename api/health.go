package api

import "muster.internal/api/resource"

// HealthStatus summarizes the health of a placement.
type HealthStatus string

const (
	Healthy        HealthStatus = "healthy"  // available
	HealthPending  HealthStatus = "pending"  // reserved, and never started
	HealthStarting HealthStatus = "starting" // started or changed recently, and not yet available
	HealthStopped  HealthStatus = "stopped"  // kept stopped on purpose, as on a drained node or by an operator
	HealthFlapping HealthStatus = "flapping" // interrupted repeatedly, so each recovery counts only after a delay
	Unhealthy      HealthStatus = "unhealthy"
	HealthUnknown  HealthStatus = "unknown" // its node is disconnected or has yet to report after a restart, or its verdict is outdated
)

// FleetHealth is the health of the fleet at one moment, as the planner sees it.
type FleetHealth struct {
	Modules    map[string]ModuleStatus    `json:"modules"`    // desired modules, by name
	Nodes      map[string]NodeStatus      `json:"nodes"`      // by node ID; excludes decommissioned nodes
	Placements map[string]PlacementStatus `json:"placements"` // by placement ID; excludes ended placements
	// HandOvers lists the placements that are being evacuated or forgotten.
	HandOvers []HandOverStatus `json:"hand_overs,omitempty"`
	// LeftBehind lists the data that ended placements have left, until it is released.
	LeftBehind []PlacementData `json:"left_behind,omitempty"`
	// Warnings lists what modules report about their applications, by module.
	Warnings []ModuleWarning `json:"warnings,omitempty"`
}

// A PlacementStatus is the health of a placement in the target blueprint.
type PlacementStatus struct {
	Health HealthStatus `json:"health,omitempty"`
	Reason string       `json:"health_reason,omitempty"` // why it is not healthy
	// DNS is empty if the fleet has no DNS module, or the placement has no port or is stopped.
	DNS DNSStatus `json:"dns,omitempty"`
	// HandOver is the Summary of its HandOverStatus, if it has one.
	HandOver string `json:"hand_over,omitempty"`
	// Warnings holds the codes of its current warnings.
	Warnings []string `json:"warnings,omitempty"`
}

// A ModuleStatus counts the placements of a module.
type ModuleStatus struct {
	Desired int `json:"desired"` // placements that its rule asks for, less the guests that operators have stopped
	Updated int `json:"updated"` // placements that have the desired version, and were verified with it
	Healthy int `json:"healthy"` // healthy placements of any version
	Minimum int `json:"minimum"`
	// Down is set if the module should run and has no available placement, whatever its minimum.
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
	// Outcome is the outcome of the last apply, or empty if there was none. If it did not
	// succeed, Cause is the first resource with that outcome.
	Outcome         resource.Outcome `json:"outcome,omitempty"`
	Cause           resource.Ref     `json:"cause,omitempty"`
	FailedResources int              `json:"failed_resources,omitempty"`
	// Reverted says which changes the agent has reverted and why. It is empty if there are none.
	Reverted string `json:"reverted,omitempty"`
	// Unenforced is the first resource that the agent has stopped correcting, and Unreleased the first
	// that it cannot remove or stop.
	Unenforced resource.Ref `json:"unenforced,omitempty"`
	Unreleased resource.Ref `json:"unreleased,omitempty"`
	// Withheld is the first user that lacks declared access because a later change revoked it.
	Withheld resource.Ref `json:"withheld,omitempty"`
	Pool     string       `json:"pool,omitempty"`  // health of the storage pool, if there is one
	Scrub    *Scrub       `json:"scrub,omitempty"` // of the storage pool
	// AgentRollback is set while the agent runs in place of an update that failed.
	AgentRollback *resource.AgentRollback `json:"agent_rollback,omitempty"`
}

// A HealthGap is the reason why a node's last health report cannot be relied on.
type HealthGap string

// HealthBeforeRestart is the PlacementHealth.Unknown of a result from an earlier boot of its node.
const HealthBeforeRestart HealthGap = "its node has restarted, and has not reported its health since"

// WhyHealthIsUnknown returns why the stored results of a node do not describe its present, or "" if they do.
// link may be nil. Everything that shows or uses the results asks this function.
func WhyHealthIsUnknown(link *NodeLink, stored []PlacementHealth) HealthGap {
	switch {
	case link == nil:
		return ""
	case !link.Linked:
		return "its node is disconnected"
	case link.Unconfirmed:
		return "its node has not reported since its musterd restarted or fell silent"
	case len(stored) > 0 && stored[0].Unknown != "": // a restart marks all of them
		return HealthBeforeRestart
	}
	return ""
}
