package planner

import (
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/work"
)

// startupGrace is how long an unhealthy placement is shown as starting, after it has started or its
// node has restarted. It affects only the displayed status; the placement still counts as unavailable.
const startupGrace = time.Minute

// Health returns the health of the placements in the current blueprint (in.Parent), by
// the rules that Plan uses. For nodes, it fills in only the counts of placements.
func Health(in Input) api.FleetHealth {
	h := api.FleetHealth{
		Modules:    map[string]api.ModuleStatus{},
		Nodes:      map[string]api.NodeStatus{},
		Placements: map[string]api.PlacementStatus{},
	}
	b := in.Parent
	if b == nil {
		b = new(api.Blueprint)
	}
	nodes := map[string]*Node{}
	for i := range in.Nodes {
		nodes[in.Nodes[i].ID] = &in.Nodes[i]
	}
	desired, stopped := map[string]*module.Module{}, findStoppedGuests(b)
	for i := range in.Modules {
		m := &in.Modules[i]
		desired[m.Name] = m
		h.Modules[m.Name] = api.ModuleStatus{Minimum: minimumOf(m, b, stopped, func() []api.BlueprintNode { return b.Nodes })}
	}

	// Judge each placement, and count it for its node and its module.
	for i := range b.Nodes {
		n := &node{input: nodes[b.Nodes[i].ID], planned: b.Nodes[i], stoppedGuests: stopped}
		for at := range n.planned.Placements {
			pl := &n.planned.Placements[at]
			if pl.HasEnded() {
				continue
			}
			status := n.placementStatus(pl, at, in.CreatedAt)
			if !n.isStoppedByOperator(pl) {
				n.countHealth(&h, pl, desired[pl.Module], status.Health == api.Healthy)
			}
			if desired[pl.Module] != nil && n.isReturning(pl, status.Health, in.CreatedAt) {
				ofModule := h.Modules[pl.Module]
				ofModule.Returning++
				h.Modules[pl.Module] = ofModule
			}
			if status.Health == api.Healthy && n.hasJustBootedGuest(pl, at, in.CreatedAt) {
				status.Health, status.Reason = api.HealthStarting, "its guest has just been booted"
			}
			if in.CreatedAt.Before(flappingUntil(pl)) && status.Health != api.HealthUnknown {
				status.Health, status.Reason = api.HealthFlapping, describeFlaps(pl.Flaps)+reasonSuffix(status.Reason)
			}
			h.Placements[pl.ID] = status
		}
	}

	// Add what the blueprint records about DNS, data and hand-overs.
	addDNSStatus(h.Placements, b.DNS)
	h.LeftBehind = blueprint.LeftBehind(b.Nodes...)
	h.HandOvers = listHandOvers(&in, nodes, func(name string) bool { return desired[name] != nil })
	for _, handOver := range h.HandOvers {
		if status, found := h.Placements[handOver.Placement]; found {
			status.HandOver = handOver.Summary()
			h.Placements[handOver.Placement] = status
		}
	}

	// If a module asks for a fixed number of placements, as replicas or on named nodes, report that number
	// as desired instead of the count from above. Virtual machines that are stopped are not desired.
	for name, m := range desired {
		s := h.Modules[name]
		if fixed := m.Copies(); fixed > 0 {
			s.Desired = max(fixed-stopped.count(name), 0)
		}
		if r := ChooseRollout(b, name); r != nil {
			s.Rollout = r.State
		}
		h.Modules[name] = s
	}
	return h
}

// countHealth adds a placement to the totals of its node and of its module m, which is
// nil if it is no longer desired.
func (n *node) countHealth(h *api.FleetHealth, pl *api.BlueprintPlacement, m *module.Module, healthy bool) {
	onNode, ofModule := h.Nodes[n.planned.ID], h.Modules[pl.Module]
	onNode.Placements++
	if healthy {
		onNode.Healthy++
		ofModule.Healthy++
	}
	h.Nodes[n.planned.ID] = onNode
	if m == nil {
		return
	}
	if pl.State != api.PlacementMoving { // its replacement is counted instead
		ofModule.Desired++
		seen := n.seen()
		isApplied := pl.Declared() && seen != nil && seen.Reconciled >= pl.Since
		if pl.Version == m.Version && isApplied && pl.Unverified == nil {
			ofModule.Updated++
		}
	}
	h.Modules[pl.Module] = ofModule
}

// servesWhileHeld reports whether a placement is healthy on a held node, which is a node that still runs a
// declaration that a restored database has lost. The placement may be of any revision. The planner does not
// count such a placement as available, but it should not raise an alert either.
func (n *node) servesWhileHeld(pl *api.BlueprintPlacement, at int) bool {
	if n.input == nil || !n.input.Held {
		return false
	}
	// Judge the placement on a copy of the node that is not held.
	released := *n.input
	released.Held = false
	return (&node{input: &released, planned: n.planned}).wasLastSeenHealthy(pl, at)
}

// isRecent reports whether the given start time is within startupGrace of now, in either direction. The
// start time can be in the future if it comes from a clock that is ahead.
func isRecent(start, now time.Time) bool {
	return !start.IsZero() && now.Sub(start).Abs() < startupGrace
}

// hasJustRestarted reports whether the node has restarted within startupGrace.
func (n *node) hasJustRestarted(now time.Time) bool {
	return isRecent(n.input.Seen.RestartedAt, now)
}

// isReturning reports whether a placement with the given health is expected back soon, because its
// node has only just restarted or has yet to report the placement's health.
func (n *node) isReturning(pl *api.BlueprintPlacement, health api.HealthStatus, now time.Time) bool {
	if !n.isReachable() || n.input.Seen == nil || !pl.Declared() {
		return false
	}
	restartedAt := n.input.Seen.RestartedAt
	isLate := !restartedAt.IsZero() && now.Sub(restartedAt) >= work.LongWait
	// A node that has reported no health for this long after its restart may never do so. Counting its
	// placements as returning would hide that a module is below its minimum.
	if isLate && n.input.Seen.Unknown == api.HealthBeforeRestart {
		return false
	}
	// A start that the planner has caused, such as after a drained reboot, has Unverified set and is not
	// counted here.
	startsByItself := health == api.HealthStarting && pl.Unverified == nil
	return n.input.Seen.Unknown != "" || startsByItself && n.hasJustRestarted(now)
}

// hasJustBootedGuest reports whether the guest of a healthy placement was booted within
// startupGrace. The guest's operating system may still be starting, which the agent cannot see.
func (n *node) hasJustBootedGuest(pl *api.BlueprintPlacement, at int, now time.Time) bool {
	return isRecent(n.input.Seen.findPlacement(pl.ID, at).BootedAt, now)
}

// placementStatus returns the health of a placement that has not ended. placementIndex is the
// placement's index in n.planned.Placements.
func (n *node) placementStatus(pl *api.BlueprintPlacement, placementIndex int, now time.Time) api.PlacementStatus {
	if s := n.seen(); s != nil && s.Unknown != "" && pl.Declared() {
		return api.PlacementStatus{Health: api.HealthUnknown, Reason: s.Unknown.String()}
	}
	if n.isAvailable(pl, placementIndex) || n.servesWhileHeld(pl, placementIndex) {
		return api.PlacementStatus{Health: api.Healthy}
	}
	status := api.PlacementStatus{Health: api.Unhealthy, Reason: n.unavailableReason(pl, placementIndex)}
	s := n.seen()
	if !n.isReachable() || s == nil {
		status.Health = api.HealthUnknown
		return status
	}
	seen := s.findPlacement(pl.ID, placementIndex)
	justStarted := pl.Unverified != nil && now.Sub(pl.Unverified.StartedAt) < startupGrace
	isInProgress := seen != nil && seen.InProgress != ""
	switch {
	case pl.RunState == api.RunPausing && (s.Reconciled < pl.AsOf || isInProgress):
		status.Health = api.HealthUnknown
	case pl.DeclaredStopped() && seen != nil && s.Reconciled >= n.planned.Generation:
		status.Reason = "it should be stopped: " + seen.Reason
	case pl.RunState == api.RunUnstarted && !n.isStoppedByOperator(pl):
		status.Health = api.HealthPending
	case pl.IsSuspended():
		status.Health = api.HealthStopped
	case pl.InMigration():
		status.Health, status.Reason = api.HealthStarting, "its guest is being migrated"
	case n.wasReverted(pl) && n.isStartReverted(pl): // unhealthy: its start failed, and is not tried again
	case s.Reconciled < pl.Since || n.isStartReverted(pl):
		status.Health = api.HealthStarting
	case seen == nil: // unhealthy: the agent does not report it
	case seen.Failed:
		status.Reason, status.FailedResources = seen.Reason, seen.FailedResources
	case seen.Outdated && isInProgress:
		status.Health = api.HealthStarting
	case seen.Outdated:
		status.Health = api.HealthUnknown
	case !seen.Healthy:
		status.Reason = seen.Reason
		if justStarted || n.hasJustRestarted(now) {
			status.Health = api.HealthStarting
		}
	case !seen.CaughtUp && (pl.Unverified != nil || pl.State == api.PlacementReserved):
		status.Health = api.HealthStarting
	}
	return status
}
