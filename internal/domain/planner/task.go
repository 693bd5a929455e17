package planner

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A task is one run of a module's command by an agent, at the planner's request. The commands are
// evacuate and cancel (handover.go), ok_to_stop (stopcheck.go) and forget (forget.go).
// The steps of a pass only record which tasks they need, and read the results of the tasks in the
// parent blueprint. updateTasks then writes the new requests, once it is known what this pass has
// stopped.

// moduleTasks is what one pass has found out about a module's tasks.
type moduleTasks struct {
	active         bool                           // a placement has a task, or needs one
	leaving        map[placementRef]bool          // placements that a step wants to remove, and that must be evacuated
	stopping       map[placementRef]api.StopCheck // placements that a step wants to stop, with the question to ask
	stopGroups     int                            // how many groups of placements in the map stopping have a check that has not stalled
	headStart      bool                           // for now, only the first of those groups runs ok_to_stop; see stopCheckHeadStart
	placementEnded bool                           // a placement has ended in this pass
	disrupted      bool                           // a placement was stopped or restarted in this pass
}

// versionOf returns the module version that a placement runs, or nil.
func (p *plan) versionOf(pl *api.BlueprintPlacement) *module.Module {
	return p.versions[versionKey{pl.Module, pl.Version}]
}

func hasTask(pl *api.BlueprintPlacement) bool {
	return pl.Evacuation != nil || pl.StopCheck != nil || pl.Forget != nil
}

// modulesWithTasks returns the modules that have or need tasks, sorted by name.
func (p *plan) modulesWithTasks() (all []*moduleState) {
	for _, mod := range p.moduleStates {
		if mod.tasks.active {
			all = append(all, mod)
		}
	}
	slices.SortFunc(all, func(a, b *moduleState) int { return strings.Compare(a.name, b.name) })
	return all
}

// updateTasks starts, renews and withdraws tasks. It runs after every step that stops placements.
func (p *plan) updateTasks() {
	for _, mod := range p.modulesWithTasks() {
		p.updateForgets(mod)
		otherDeparting := p.departureInProgress(mod) != ""
		for _, r := range mod.placements {
			if n, pl := p.resolve(r); n.input != nil && !pl.HasEnded() {
				p.updateEvacuation(mod, r, otherDeparting)
				p.updateStopCheck(mod, r)
			}
		}
	}
}

// findResult returns what the node's agent last reported about a task, or nil.
func (n *node) findResult(placementID string, id resource.TaskID) *api.TaskResult {
	if s := n.seen(); s != nil {
		if i := slices.IndexFunc(s.Tasks[placementID], func(r api.TaskResult) bool { return r.TaskID == id }); i >= 0 {
			return &s.Tasks[placementID][i]
		}
	}
	return nil
}

// taskObstacle returns why the node's agent cannot run a command for a placement, or "".
func (n *node) taskObstacle(pl *api.BlueprintPlacement) string {
	switch {
	case n.isUnapproved():
		return "its node's registration is not approved"
	case n.input.Disconnected:
		return "its node is disconnected"
	case n.input.Held:
		return heldReason
	case pl.IsSuspended() && n.input.Policy == api.PolicyQuiesce:
		return "it is stopped; start it with: muster machine uncordon " + n.planned.ID
	case pl.IsSuspended():
		return "it is stopped"
	}
	return ""
}

const awaitingAgent = "waiting for its agent to run the command"

// awaitsResult reports whether the node's agent can run a task, and has not reported on it yet.
func (n *node) awaitsResult(pl *api.BlueprintPlacement, id resource.TaskID) bool {
	return n.taskObstacle(pl) == "" && n.findResult(pl.ID, id) == nil
}

// taskState returns the latest result of a task of placement pl. If there is none, or the agent
// cannot run the task, it returns a failure whose Output gives the reason.
func (n *node) taskState(pl *api.BlueprintPlacement, id resource.TaskID) api.TaskResult {
	if reason := n.taskObstacle(pl); reason != "" {
		return api.TaskResult{Output: reason, Stalled: true}
	}
	if r := n.findResult(pl.ID, id); r != nil {
		return *r
	}
	return api.TaskResult{Output: awaitingAgent}
}

// pollTask is like taskState, for a step that waits for the task. It also wakes the agent if the
// result is missing. In a preview, every requested task succeeds.
func (p *plan) pollTask(n *node, pl *api.BlueprintPlacement, id resource.TaskID) api.TaskResult {
	if id.Request != 0 && n.awaitsResult(pl, id) {
		if p.input.previewSkipsWaits {
			return api.TaskResult{OK: true}
		}
		// An agent that has restarted runs no task until its long poll returns and confirms its declaration.
		// Requesting a probe makes the poll return.
		if s := n.seen(); s != nil && s.Reconciled >= id.Request {
			p.requestProbe(n)
		}
	}
	return n.taskState(pl, id)
}

// confirmAnswers returns "" if the node's agent has just answered a health probe, which shows that its
// task results are current. Otherwise it requests a probe, and returns a message that says what the
// planner is waiting for.
func (p *plan) confirmAnswers(n *node) string {
	if n.hasFreshProbe() {
		return ""
	}
	p.requestProbe(n)
	return "waiting for " + n.title() + " to confirm that it is safe"
}
