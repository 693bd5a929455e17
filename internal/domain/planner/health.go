package planner

import (
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/work"
)

// startupGrace is how long after its start, or that of its node, an unhealthy placement is shown as starting.
// It affects no decision.
const startupGrace = time.Minute

// Health returns the health of the placements in the current blueprint (in.Parent), by
// the rules that Plan uses. For nodes, it fills in only the counts of placements.
func Health(in Input) api.FleetHealth {
	h := api.FleetHealth{Modules: map[string]api.ModuleStatus{}, Nodes: map[string]api.NodeStatus{}, Placements: map[string]api.PlacementStatus{}}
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
		desired[m.Name], h.Modules[m.Name] = m, api.ModuleStatus{Minimum: stopped.minimumOf(m)}
	}
	for i := range b.Nodes {
		n := &node{in: nodes[b.Nodes[i].ID], now: b.Nodes[i], stopped: stopped}
		for at := range n.now.Placements {
			pl := &n.now.Placements[at]
			if pl.HasEnded() {
				continue
			}
			status := n.placementStatus(pl, at, in.CreatedAt)
			if !n.keepsStopped(pl) {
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
	addDNSStatus(h.Placements, b.DNS)
	h.LeftBehind = blueprint.LeftBehind(b.Nodes...)
	h.HandOvers = listHandOvers(&in, nodes, func(name string) bool { return desired[name] != nil })
	for _, handOver := range h.HandOvers {
		if status, found := h.Placements[handOver.Placement]; found {
			status.HandOver = handOver.Summary()
			h.Placements[handOver.Placement] = status
		}
	}
	for name, m := range desired {
		s := h.Modules[name]
		if fixed := m.Place.Replicas + len(m.Place.Pinned); fixed > 0 {
			s.Desired = max(fixed-stopped.count(name), 0)
		}
		for _, r := range b.Rollouts {
			if r.Module == name {
				s.Rollout = r.State
			}
		}
		h.Modules[name] = s
	}
	return h
}

// countHealth adds a placement to the totals of its node and of its module m, which is
// nil if it is no longer desired.
func (n *node) countHealth(h *api.FleetHealth, pl *api.BlueprintPlacement, m *module.Module, healthy bool) {
	onNode, ofModule := h.Nodes[n.now.ID], h.Modules[pl.Module]
	onNode.Placements++
	if healthy {
		onNode.Healthy++
		ofModule.Healthy++
	}
	h.Nodes[n.now.ID] = onNode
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

// servesWhileHeld reports whether a held node's agent finds a placement healthy, in whichever
// revision it has. The planner does not rely on that, but it is no reason to page anyone.
func (n *node) servesWhileHeld(pl *api.BlueprintPlacement, at int) bool {
	if n.in == nil || !n.in.Held {
		return false
	}
	released := *n.in
	released.Held = false
	return (&node{in: &released, now: n.now}).mayServe(pl, at)
}

// isRecent reports whether a start is within startupGrace of now. It may be dated by a clock that is ahead.
func isRecent(start, now time.Time) bool {
	return !start.IsZero() && now.Sub(start).Abs() < startupGrace
}

// hasJustRestarted reports whether the node has restarted within startupGrace.
func (n *node) hasJustRestarted(now time.Time) bool {
	return isRecent(n.in.Seen.RestartedAt, now)
}

// isReturning reports whether a placement with the given health has yet to report or to start after a restart.
func (n *node) isReturning(pl *api.BlueprintPlacement, health api.HealthStatus, now time.Time) bool {
	if !n.isReachable() || n.in.Seen == nil || !pl.Declared() {
		return false
	}
	restartedAt := n.in.Seen.RestartedAt
	isLate := !restartedAt.IsZero() && now.Sub(restartedAt) >= work.LongWait
	if isLate && n.in.Seen.Unknown == api.HealthBeforeRestart { // it may never report, and must not hide a missed minimum
		return false
	}
	// The planner knows of the starts that it has caused, such as the one after a drained reboot.
	startsByItself := health == api.HealthStarting && pl.Unverified == nil
	return n.in.Seen.Unknown != "" || startsByItself && n.hasJustRestarted(now)
}

// hasJustBootedGuest reports whether a healthy placement's guest may still be booting, which the agent cannot see.
func (n *node) hasJustBootedGuest(pl *api.BlueprintPlacement, at int, now time.Time) bool {
	return isRecent(n.in.Seen.findPlacement(pl.ID, at).BootedAt, now)
}

// placementStatus returns the health of a placement that has not ended.
func (n *node) placementStatus(pl *api.BlueprintPlacement, at int, now time.Time) api.PlacementStatus {
	if s := n.seen(); s != nil && s.Unknown != "" && pl.Declared() {
		return api.PlacementStatus{Health: api.HealthUnknown, Reason: s.Unknown.String()}
	}
	if n.isAvailable(pl, at) || n.servesWhileHeld(pl, at) {
		return api.PlacementStatus{Health: api.Healthy}
	}
	status := api.PlacementStatus{Health: api.Unhealthy, Reason: n.unavailableReason(pl, at)}
	s := n.seen()
	if !n.isReachable() || s == nil {
		status.Health = api.HealthUnknown
		return status
	}
	o := s.findPlacement(pl.ID, at)
	recent := pl.Unverified != nil && now.Sub(pl.Unverified.StartedAt) < startupGrace
	switch {
	case pl.RunState == api.RunPausing && s.Reconciled < pl.AsOf:
		status.Health = api.HealthUnknown
	case pl.DeclaredStopped() && o != nil && s.Reconciled >= n.now.Generation:
		status.Reason = "it should be stopped: " + o.Reason
	case pl.RunState == api.RunUnstarted && !n.keepsStopped(pl):
		status.Health = api.HealthPending
	case pl.IsSuspended():
		status.Health = api.HealthStopped
	case pl.InMigration():
		status.Health, status.Reason = api.HealthStarting, "its guest is being migrated"
	case n.wasReverted(pl) && n.lacksStart(pl):
	case s.Reconciled < pl.Since || n.lacksStart(pl):
		status.Health = api.HealthStarting
	case o == nil:
	case o.Failed:
		status.Reason = o.Reason
	case o.Outdated:
		status.Health = api.HealthUnknown
	case !o.Healthy:
		status.Reason = o.Reason
		if recent || n.hasJustRestarted(now) {
			status.Health = api.HealthStarting
		}
	case !o.CaughtUp && (pl.Unverified != nil || pl.State == api.PlacementReserved):
		status.Health = api.HealthStarting
	}
	return status
}
