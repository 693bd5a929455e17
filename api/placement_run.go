package api

// RunState says what a node's declaration asks of a placement, and whether the agent has confirmed
// a stop or removal. It changes only by the transitions in docs/contributing/lifecycles.md.
type RunState string

const (
	// RunActive means that the placement is declared as running. It is the zero value because
	// nearly all placements are active, and a blueprint omits it.
	RunActive RunState = ""
	// RunUnstarted means that the placement has capacity reserved on its node, but has never been
	// in the node's declaration.
	RunUnstarted RunState = "unstarted"
	// RunPausing and RunPaused mean that the placement stays in the declaration, with its workloads
	// declared as stopped. RunPausing becomes RunPaused when the agent confirms the stop.
	RunPausing RunState = "pausing"
	RunPaused  RunState = "paused"
	// RunUndeploying and RunUndeployed mean that the placement has run and keeps its capacity, but
	// is left out of the declaration. RunUndeploying becomes RunUndeployed when the agent confirms
	// that it has removed the placement. A placement that had ended and is desired again returns in
	// one of these two states.
	RunUndeploying RunState = "undeploying"
	RunUndeployed  RunState = "undeployed"
	// RunRemoving means that the placement has ended but may still run. RunGone means that the planner
	// no longer waits for the ended placement to stop, so the placement can be cleaned up.
	RunRemoving RunState = "removing"
	RunGone     RunState = "gone"
)

// Declared reports whether the placement is declared as running.
func (p *BlueprintPlacement) Declared() bool {
	isLive := p.State == PlacementReserved || p.State == PlacementPlaced || p.State == PlacementMoving
	return isLive && p.RunState == RunActive
}

// DeclaredStopped reports whether the placement is in its node's declaration with its workloads stopped.
func (p *BlueprintPlacement) DeclaredStopped() bool {
	return p.RunState == RunPausing || p.RunState == RunPaused
}

// InDeclaration reports whether the placement is in its node's declaration, running or stopped.
func (p *BlueprintPlacement) InDeclaration() bool { return p.Declared() || p.DeclaredStopped() }

// IsSuspended reports whether the placement keeps its capacity on the node but must not run.
func (p *BlueprintPlacement) IsSuspended() bool {
	return p.RunState == RunUnstarted || p.IsSuspendedAfterStart()
}

// IsSuspendedAfterStart reports whether the placement is suspended, and was declared as running before.
func (p *BlueprintPlacement) IsSuspendedAfterStart() bool {
	switch p.RunState {
	case RunPausing, RunPaused, RunUndeploying, RunUndeployed:
		return true
	}
	return false
}

// IsStopping reports whether the placement is suspended, but may still run.
func (p *BlueprintPlacement) IsStopping() bool {
	return p.RunState == RunPausing || p.RunState == RunUndeploying
}

// StopPending reports whether the agent has yet to confirm that the placement is stopped or removed.
func (p *BlueprintPlacement) StopPending() bool { return p.IsStopping() || p.RunState == RunRemoving }

// StopConfirmed reports whether the placement's stop or removal is complete.
func (p *BlueprintPlacement) StopConfirmed() bool {
	return p.RunState == RunPaused || p.RunState == RunUndeployed || p.RunState == RunGone
}

// Gone reports whether the placement has ended and is confirmed absent from its node.
func (p *BlueprintPlacement) Gone() bool { return p.RunState == RunGone }
