package lifecycle

import (
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// Events of a placement. Operators raise RemoveModule and FenceNode, and the planner raises the
// others. The node events Resume and Expunge also affect a placement.
const (
	StartPlacement   api.Event = "start_placement"
	VerifyPlacement  api.Event = "verify_placement"
	ReplacePlacement api.Event = "replace_placement"
	StopPlacement    api.Event = "stop_placement"
	RemovePlacement  api.Event = "remove_placement"
	ConfirmPlacement api.Event = "confirm_placement"
	PlacementOverdue api.Event = "placement_overdue"
	RemoveModule     api.Event = "remove_module"
	FenceNode        api.Event = "fence_node"
)

// placementLifecycle defines the phases of a placement. A phase is derived from the blueprint, so
// this lifecycle has no field in State.
var placementLifecycle = definePlacement()

func definePlacement() *lifecycle {
	const (
		pending  = api.PhasePending
		starting = api.PhaseStarting
		running  = api.PhaseRunning
		moving   = api.PhaseMoving
		stopping = api.PhaseStopping
		stopped  = api.PhaseStopped
		removing = api.PhaseRemoving
		unfenced = api.PhaseAwaitingFence
		gone     = api.PhaseGone
	)
	type R = row[api.PlacementPhase]
	type Exit = stateExit[api.PlacementPhase]
	// due returns the timeout rule of phase s, which may last the given multiple of the rollout
	// deadline. The last argument is the operator's event that ends the phase. A timeout does not show
	// whether the workload is running, so it leaves the phase unchanged and only alerts an operator.
	due := func(s api.PlacementPhase, deadlines time.Duration, out api.Event) *Exit {
		return &Exit{After: deadlines * module.DefaultDeadline, Raises: PlacementOverdue, LeadsTo: s, OperatorExit: out}
	}
	return define("placement", "one instance of a module on a node", perChange, nil,
		[]stateDef[api.PlacementPhase]{
			{State: pending, Doc: "its capacity is reserved, but it may not start yet", End: due(pending, 1, RemoveModule)},
			{State: starting, Doc: "it has yet to come up, catch up and stay healthy for the minimum time", End: due(starting, 1, RemoveModule)},
			{State: running, Doc: "it was verified; its health is reported separately"},
			{State: moving, Doc: "it serves until its replacement has started", End: due(moving, 2, Resume)},
			{State: stopping, Doc: "waiting for the agent to confirm that it stopped", End: due(stopping, 1, Expunge)},
			{State: stopped, Doc: "kept stopped while its node is drained, or until an operator starts its guest"},
			{State: removing, Doc: "waiting for the agent to confirm that it is gone", End: due(removing, 1, Expunge)},
			{State: unfenced, Doc: "it must not run twice, and may still run on its expunged node", End: due(unfenced, 1, FenceNode)},
			{State: gone, Doc: "it no longer runs, and returns only with its module and its retained data"},
		}, []R{
			{On: StartPlacement, From: in(pending, stopping, stopped, running, moving, removing, gone), To: starting,
				Doc: "also a restart"},
			{On: VerifyPlacement, From: in(starting), To: running},
			{On: ReplacePlacement, From: in(starting, running), To: moving},
			{On: StopPlacement, From: in(starting, running, moving), To: stopping},
			{On: StopPlacement, From: in(pending), To: stopped},
			{On: RemovePlacement, From: in(starting, running, moving, stopping, stopped), To: removing},
			{On: RemovePlacement, From: in(pending), To: gone},
			{On: ConfirmPlacement, From: in(stopping), To: stopped},
			{On: ConfirmPlacement, From: in(removing, unfenced), To: gone},
			{On: PlacementOverdue, From: in(pending, starting, moving, stopping, removing, unfenced), Already: true,
				Doc: "`muster status`, an event and a metric name it"},
			{On: Resume, From: in(stopped), To: pending},
			{On: Resume, From: in(moving), To: running, Doc: "or whatever else undoes the cause of the move"},
			{On: RemoveModule, From: in(starting, running, moving, stopping, stopped), To: removing},
			{On: RemoveModule, From: in(pending), To: gone},
			{On: Expunge, From: in(pending, starting, running, moving, stopping, stopped, removing), To: unfenced,
				Doc: "`gone` at once if it may run twice"},
			{On: FenceNode, From: in(unfenced), To: gone},
		})
}

// PlacementDeadline returns how long a placement may stay in a phase if its module's rollout
// has the given deadline, or 0 if the phase has no time limit.
func PlacementDeadline(phase api.PlacementPhase, deadline time.Duration) time.Duration {
	// The table's timeouts are multiples of the default deadline.
	multiple := placementLifecycle.timeout(string(phase)) / module.DefaultDeadline
	return multiple * deadline
}
