package lifecycle

import "muster.internal/api"

// Further events of a placement's run state. The planner raises the first three, and the restore
// of an older blueprint raises the others.
const (
	DiscardPlacement  api.Event = "discard_placement"
	WriteOffPlacement api.Event = "write_off_placement"
	ReturnPlacement   api.Event = "return_placement"
	RestoreActive     api.Event = "restore_active"
	RestoreSuspended  api.Event = "restore_suspended"
)

// runLifecycle defines a placement's run state: whether it is declared as running, stopped or removed,
// and whether the agent has confirmed that. The state is stored in the blueprint, not in State.
var runLifecycle = defineRunState()

func defineRunState() *lifecycle {
	const (
		unstarted   = api.RunUnstarted
		active      = api.RunActive
		pausing     = api.RunPausing
		paused      = api.RunPaused
		undeploying = api.RunUndeploying
		undeployed  = api.RunUndeployed
		removing    = api.RunRemoving
		gone        = api.RunGone
	)
	type R = row[api.RunState]
	l := define("run state", "what a node's declaration asks of a placement, and what the agent has confirmed", perPlacement, nil,
		[]stateDef[api.RunState]{
			{State: unstarted, Doc: "its capacity is reserved, but it has never been declared"},
			{State: active, Doc: "declared as running; a blueprint omits this value"},
			{State: pausing, Doc: "declared as stopped, but it may still run"},
			{State: paused, Doc: "declared as stopped, and the agent has confirmed that"},
			{State: undeploying, Doc: "it has returned while its removal was unconfirmed, so it may still run"},
			{State: undeployed, Doc: "it has returned after its removal, and is not declared yet"},
			{State: removing, Doc: "it is removed or lost, but may still run"},
			{State: gone, Doc: "it is removed or lost, and the planner no longer waits for it"},
		}, []R{
			{On: StartPlacement, From: in(unstarted, pausing, paused, undeploying, undeployed), To: active},
			{On: StopPlacement, From: in(active), To: pausing},
			{On: RemovePlacement, From: in(active, pausing, paused, undeploying), To: removing},
			{On: RemovePlacement, From: in(unstarted, undeployed), To: gone, Doc: "the agent has nothing to remove"},
			{On: RemovePlacement, From: in(removing, gone), Already: true},
			{On: DiscardPlacement, From: in(paused), To: gone, Doc: "a removal that its node is unable to confirm"},
			{On: ConfirmPlacement, From: in(pausing), To: paused},
			{On: ConfirmPlacement, From: in(undeploying), To: undeployed},
			{On: ConfirmPlacement, From: in(removing), To: gone},
			{On: WriteOffPlacement, From: in(removing), To: gone,
				Doc: "its node is fenced or has reverted the removal, it may run twice, or its guest is elsewhere"},
			{On: WriteOffPlacement, From: in(gone), Already: true},
			{On: ReturnPlacement, From: in(removing), To: undeploying,
				Doc: "its module is desired again, and its data was retained"},
			{On: ReturnPlacement, From: in(gone), To: undeployed},
			{On: RestoreActive, From: in(unstarted, active, pausing, paused, undeploying, undeployed, removing, gone), To: active},
			{On: RestoreSuspended, From: in(active, pausing, paused), To: pausing},
			{On: RestoreSuspended, From: in(undeploying, removing), To: undeploying},
			{On: RestoreSuspended, From: in(unstarted, undeployed, gone), To: unstarted},
		})
	l.zeroName = "active"
	return l
}

// AdvancePlacement applies event e to the run state of p, and reports whether the table declares
// that transition. If it does not, p is unchanged.
func AdvancePlacement(p *api.BlueprintPlacement, e api.Event) (allowed bool) {
	p.RunState, allowed = applyAlone(runLifecycle, p.RunState, e)
	return allowed
}
