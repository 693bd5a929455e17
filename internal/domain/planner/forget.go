package planner

import (
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/blueprint"
)

// When a placement ends, its module's forget command tells the application that the member is gone.
// The command runs beside a survivor, which is a remaining placement of the same module.
//
// A survivor has firstForgetTurn to run the command before the next survivor is asked. That time
// doubles with each attempt, up to maxForgetTurn.
const (
	firstForgetTurn = 15 * time.Second
	maxForgetTurn   = 4 * time.Minute
)

// endTasks drops the stop check and the evacuation of pl, a placement that has just ended. If the module
// has a forget command, it adds a task to run that command, which tells the application that pl is gone.
// endTasks modifies pl, so pl must not be shared with the parent blueprint.
func (p *plan) endTasks(n *node, pl *api.BlueprintPlacement) {
	mod := p.moduleState(pl.Module)
	pl.StopCheck = nil
	if mod.desired == nil && pl.State == api.PlacementRemoved {
		return // the module may be deployed again, and the placement's evacuation must then be undone
	}
	pl.Evacuation = nil
	if pl.Since == 0 {
		return // the placement was never started, so the application has nothing to forget
	}
	mod.tasks.placementEnded = true
	if p.hasForgetCommand(mod, pl) {
		pl.Forget = &api.Forget{EndedAt: p.input.CreatedAt, Hostname: n.planned.Hostname, Address: n.planned.Address}
		mod.tasks.active = true
		if was := p.parentNode(n.planned.ID); was != nil && n.planned.Address == "" { // a decommissioned node has no address
			pl.Forget.Address = was.Address
		}
	}
}

// hasForgetCommand reports whether the version that pl runs, or the desired version, has a forget
// command.
func (p *plan) hasForgetCommand(mod *moduleState, pl *api.BlueprintPlacement) bool {
	return p.versionOf(pl).Commands().Forget != nil || mod.desired.Commands().Forget != nil
}

// findSurvivor returns the placement of the module that has the given ID, and its node. Both are nil
// if there is none.
func (p *plan) findSurvivor(mod *moduleState, id string) (*node, *api.BlueprintPlacement) {
	if id == "" {
		return nil, nil
	}
	for _, r := range mod.placements {
		if n, pl := p.resolve(r); pl.ID == id {
			return n, pl
		}
	}
	return nil, nil
}

// confirmForgotten ends the forget tasks that have succeeded, and those that no placement is left to
// run. A forget task tells the application that an ended placement is gone.
func (p *plan) confirmForgotten() {
	for _, mod := range p.modulesWithTasks() {
		for _, r := range mod.placements {
			if _, pl := p.resolve(r); pl.Forget != nil && !p.dropForget(mod, r) {
				n, survivor := p.findSurvivor(mod, pl.Forget.Survivor)
				if survivor != nil && p.canForget(survivor) && p.pollTask(n, survivor, blueprint.ForgetTask(pl)).OK {
					p.setForget(mod, r, nil, "is forgotten by "+survivor.Name+" on "+n.title())
				}
			}
		}
	}
}

// dropForget ends a forget task that no placement can ever run, and reports whether it did.
func (p *plan) dropForget(mod *moduleState, gone placementRef) bool {
	canRun := func(pl *api.BlueprintPlacement) bool {
		return (!pl.HasEnded() || pl.Retained) && p.hasForgetCommand(mod, pl)
	}
	if p.anyPlacement(mod.placements, canRun) || p.awaitsNextPlacement(mod, gone) {
		return false
	}
	p.setForget(mod, gone, nil, "needs no forgetting: no placement of "+mod.name+" is left to do it")
	return true
}

// awaitsNextPlacement reports whether the forget task of a lost placement should wait for a future
// placement of its module to run it. The application may outlive all its placements, as a Ceph
// cluster outlives its OSDs. A successor on the same node or disk cannot run the task, because it
// has the same name as the lost placement.
func (p *plan) awaitsNextPlacement(mod *moduleState, gone placementRef) bool {
	n, pl := p.resolve(gone)
	if pl.State != api.PlacementLost || mod.desired.Commands().Forget == nil {
		return false
	}
	lostItsDisk := mod.desired.Place.EachDisk && !n.diskInService(pl.Disk)
	return p.isReplica(pl) || n.hasLeftFleet() || lostItsDisk
}

// setForget replaces the forget task of the ended placement r with f, or ends the task if f is nil. The
// node that was asked to run the old task gets a new declaration without it. The plan's report gets a
// line made of the placement's name and statusText.
func (p *plan) setForget(mod *moduleState, r placementRef, f *api.Forget, statusText string) {
	n, pl := p.resolve(r)
	if survivorNode, survivor := p.findSurvivor(mod, pl.Forget.Survivor); survivor != nil && survivor.Declared() {
		survivorNode.bumpGeneration()
	}
	n.editPlacement(r.at).Forget = f
	p.reportDone(n.subjectOf(pl), "%s %s", pl.Name, statusText)
}

// updateForgets advances the forget task of each ended placement of a module, once that placement
// has stopped or is lost.
func (p *plan) updateForgets(mod *moduleState) {
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if pl.Forget == nil || p.dropForget(mod, r) {
			continue
		}
		stopped := pl.StopConfirmed() || pl.State == api.PlacementLost || n.hasLeftFleet()
		if stopped && mod.desired != nil {
			p.updateForget(mod, r)
		}
	}
}

// updateForget chooses a survivor, a remaining placement of the same module, to run the forget task of
// the ended placement r. It keeps the survivor that is already chosen, unless that one cannot run the task,
// or has run out of time and another is available. It adds what the task waits for to the plan's report.
func (p *plan) updateForget(mod *moduleState, r placementRef) {
	n, pl := p.resolve(r)
	f, survivors := *pl.Forget, p.usableSurvivors(mod)
	current := slices.IndexFunc(survivors, func(r placementRef) bool { _, s := p.resolve(r); return s.ID == f.Survivor })
	timeout := backoff.Delay(firstForgetTurn, maxForgetTurn, f.Attempts-1)
	switch {
	case len(survivors) == 0:
	case current < 0 || len(survivors) > 1 && p.hasMissed(f.AskedAt, timeout):
		survivorNode, next := p.resolve(p.nextSurvivor(survivors, current, f.Attempts))
		f.Survivor = next.ID
		f.Request = survivorNode.bumpGeneration()
		f.AskedAt = p.input.CreatedAt
		f.Attempts++
		p.setForget(mod, r, &f, "is to be forgotten by "+next.Name+" on "+survivorNode.title())
	}
	_, pl = p.resolve(r) // setForget may have copied the placement
	survivorNode, survivor := p.findSurvivor(mod, f.Survivor)
	p.reportWait(n.subjectOf(pl), "%s is not forgotten yet: %s", pl.Name, forgetState(pl, survivorNode, survivor).Output)
}

// canForget reports whether pl can run the forget command for an ended placement of its module: pl is
// declared as running, and its version has that command.
func (p *plan) canForget(pl *api.BlueprintPlacement) bool {
	return pl.Declared() && p.versionOf(pl).Commands().Forget != nil
}

// usableSurvivors returns the placements of a module beside which its forget command can run now.
func (p *plan) usableSurvivors(mod *moduleState) (all []placementRef) {
	for _, r := range mod.placements {
		if n, pl := p.resolve(r); p.canForget(pl) && n.taskObstacle(pl) == "" && !n.mustKeepPlacements() {
			all = append(all, r)
		}
	}
	return all
}

// nextSurvivor returns which of the given placements to ask next to run a forget command. The argument
// current is the index of the one that was asked last, or -1. The first attempts prefer a placement that
// is serving, is not evacuating, and is on another node than the last one. Later attempts try all in turn.
func (p *plan) nextSurvivor(all []placementRef, current, attempts int) placementRef {
	const selectiveAttempts = 3
	if attempts < selectiveAttempts {
		for i := 1; i <= len(all); i++ {
			r := all[(current+i)%len(all)]
			onOtherNode := current < 0 || r.node != all[current].node
			if n, pl := p.resolve(r); onOtherNode && n.isServing(r.at) && !isEvacuating(pl) {
				return r
			}
		}
	}
	return all[(current+1)%len(all)]
}

// forgetState returns the state of the forget task of an ended placement, endedPlacement. The argument
// survivor is the placement that runs the task, and n is its node. Those two may be nil.
func forgetState(endedPlacement *api.BlueprintPlacement, n *node, survivor *api.BlueprintPlacement) api.TaskResult {
	switch {
	case endedPlacement.Forget.Survivor == "" && endedPlacement.State == api.PlacementRemoved && !endedPlacement.Gone():
		return api.TaskResult{Output: "it has to stop first"}
	case survivor == nil || !survivor.Declared():
		return api.TaskResult{Output: "no placement of " + endedPlacement.Module + " is running on a connected node with a current agent"}
	}
	result := n.taskState(survivor, blueprint.ForgetTask(endedPlacement))
	result.Output = "beside " + survivor.Name + " on " + n.title() + reasonSuffix(result.Output)
	return result
}

// listHandOvers returns the progress of every evacuation, cancellation and forget task in in.Parent.
// nodes holds the input's nodes by ID.
func listHandOvers(in *Input, nodes map[string]*Node, isDesired func(module string) bool) (all []api.HandOverStatus) {
	if in.Parent == nil {
		return nil
	}
	for i := range in.Parent.Nodes {
		planned := &in.Parent.Nodes[i]
		for at := range planned.Placements {
			pl := &planned.Placements[at]
			if !hasTask(pl) || !isDesired(pl.Module) {
				continue
			}
			n := &node{input: nodes[planned.ID], planned: *planned}
			if h := n.handOverOf(pl, in); h != nil {
				all = append(all, *h)
			} else if f := pl.Forget; f != nil {
				survivorNode, survivor := findInBlueprint(in.Parent, nodes, f.Survivor)
				h := n.newHandOver(pl, api.HandOverForgetting, forgetState(pl, survivorNode, survivor))
				h.Since = f.EndedAt
				h.Stalled = h.Stalled || in.CreatedAt.Sub(f.EndedAt) >= api.StallTime
				all = append(all, *h)
			}
		}
	}
	return all
}

// findInBlueprint returns the placement of b that has the given ID, and its node. Both are nil if
// there is none.
func findInBlueprint(b *api.Blueprint, nodes map[string]*Node, id string) (*node, *api.BlueprintPlacement) {
	if id == "" {
		return nil, nil
	}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			if pl := &b.Nodes[i].Placements[at]; pl.ID == id {
				return &node{input: nodes[b.Nodes[i].ID], planned: b.Nodes[i]}, pl
			}
		}
	}
	return nil, nil
}
