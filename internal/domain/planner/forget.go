package planner

import (
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/blueprint"
)

// A survivor has firstForgetTurn to forget a placement before the next one is asked. The time
// doubles with each attempt, up to maxForgetTurn.
const (
	firstForgetTurn = 15 * time.Second
	maxForgetTurn   = 4 * time.Minute
)

// endTasks updates the tasks of a writable placement that has just ended.
func (p *plan) endTasks(n *node, pl *api.BlueprintPlacement) {
	k := p.moduleState(pl.Module)
	pl.StopCheck = nil
	if k.desired == nil && pl.State == api.PlacementRemoved {
		return // it may return with its module, and then its evacuation must be undone
	}
	pl.Evacuation = nil
	if pl.Since == 0 {
		return
	}
	k.tasks.shrunk = true
	if p.versionOf(pl).Commands().Forget != nil || k.desired.Commands().Forget != nil {
		pl.Forget, k.tasks.active = &api.Forget{EndedAt: p.in.CreatedAt, Hostname: n.now.Hostname, Address: n.now.Address}, true
		if was := p.parentNode(n.now.ID); was != nil && n.now.Address == "" { // a decommissioned node has none
			pl.Forget.Address = was.Address
		}
	}
}

// findSurvivor returns the placement of module k that has the given ID.
func (p *plan) findSurvivor(k *moduleState, id string) (n *node, pl *api.BlueprintPlacement) {
	for i := 0; id != "" && i < len(k.all); i++ {
		if n, pl := p.at(k.all[i]); pl.ID == id {
			return n, pl
		}
	}
	return nil, nil
}

// confirmForgotten ends the forget tasks that have succeeded, or that nothing is left to run.
func (p *plan) confirmForgotten() {
	for _, k := range p.modulesWithTasks() {
		for _, r := range k.all {
			if _, pl := p.at(r); pl.Forget != nil && !p.dropForget(k, r) {
				n, survivor := p.findSurvivor(k, pl.Forget.Survivor)
				if survivor != nil && p.canForget(survivor) && p.pollTask(n, survivor, blueprint.ForgetTask(pl)).OK {
					p.setForget(k, r, nil, "is forgotten by "+survivor.Name+" on "+n.title())
				}
			}
		}
	}
}

// dropForget ends a forget task that no placement can ever run, and reports whether it did.
func (p *plan) dropForget(k *moduleState, gone ref) bool {
	canRun := func(r ref) bool {
		_, pl := p.at(r)
		return (!pl.HasEnded() || pl.Retained) && (p.versionOf(pl).Commands().Forget != nil || k.desired.Commands().Forget != nil)
	}
	if slices.ContainsFunc(k.all, canRun) || p.awaitsNextPlacement(k, gone) {
		return false
	}
	p.setForget(k, gone, nil, "needs no forgetting: no placement of "+k.name+" is left to do it")
	return true
}

// awaitsNextPlacement reports whether a future placement of module k can forget a lost one. The
// application may outlive all of them, as Ceph outlives its OSDs. A successor on the same node or
// disk cannot do it, because it has the same name.
func (p *plan) awaitsNextPlacement(k *moduleState, gone ref) bool {
	n, pl := p.at(gone)
	if pl.State != api.PlacementLost || k.desired.Commands().Forget == nil {
		return false
	}
	return p.isReplica(pl) || n.isGone() || k.desired.Place.EachDisk && !n.diskInService(pl.Disk)
}

// setForget replaces the forget task of an ended placement. f may be nil.
func (p *plan) setForget(k *moduleState, r ref, f *api.Forget, what string) {
	n, pl := p.at(r)
	if at, survivor := p.findSurvivor(k, pl.Forget.Survivor); survivor != nil && survivor.Declared() {
		at.bumpGeneration()
	}
	n.editPlacement(r.at).Forget = f
	p.reportDone(n.subjectOf(pl), "%s %s", pl.Name, what)
}

// updateForgets chooses the survivor that forgets each ended placement of a module.
func (p *plan) updateForgets(k *moduleState) {
	for _, r := range k.all {
		n, pl := p.at(r)
		stopped := pl.StopConfirmed() || pl.State == api.PlacementLost || n.isGone()
		if pl.Forget != nil && !p.dropForget(k, r) && stopped && k.desired != nil {
			p.updateForget(k, r)
		}
	}
}

func (p *plan) updateForget(k *moduleState, r ref) {
	n, pl := p.at(r)
	f, survivors := *pl.Forget, p.usableSurvivors(k)
	current := slices.IndexFunc(survivors, func(r ref) bool { _, s := p.at(r); return s.ID == f.Survivor })
	turn := backoff.Delay(firstForgetTurn, maxForgetTurn, f.Attempts-1)
	switch {
	case len(survivors) == 0:
	case current < 0 || len(survivors) > 1 && p.hasMissed(f.AskedAt, turn):
		at, next := p.at(p.nextSurvivor(survivors, current, f.Attempts))
		f.Survivor, f.Request, f.AskedAt, f.Attempts = next.ID, at.bumpGeneration(), p.in.CreatedAt, f.Attempts+1
		p.setForget(k, r, &f, "is to be forgotten by "+next.Name+" on "+at.title())
	}
	_, pl = p.at(r)
	at, survivor := p.findSurvivor(k, f.Survivor)
	p.reportWait(n.subjectOf(pl), "%s is not forgotten yet: %s", pl.Name, forgetState(pl, at, survivor).Output)
}

// canForget reports whether a forget task for pl would reach its node's declaration.
func (p *plan) canForget(pl *api.BlueprintPlacement) bool {
	return pl.Declared() && p.versionOf(pl).Commands().Forget != nil
}

// usableSurvivors returns the placements of a module beside which its forget command can run now.
func (p *plan) usableSurvivors(k *moduleState) (all []ref) {
	for _, r := range k.all {
		if n, pl := p.at(r); p.canForget(pl) && n.taskObstacle(pl) == "" && !n.keepsPlacements() {
			all = append(all, r)
		}
	}
	return all
}

// nextSurvivor returns the survivor after the current one, which may be -1. The first attempts
// prefer one that serves and is on another node. Later ones try them all.
func (p *plan) nextSurvivor(all []ref, current, attempts int) ref {
	for i := 1; attempts < 3 && i <= len(all); i++ {
		r := all[(current+i)%len(all)]
		if n, pl := p.at(r); n.isServing(r.at) && !isEvacuating(pl) && (current < 0 || r.node != all[current].node) {
			return r
		}
	}
	return all[(current+1)%len(all)]
}

// forgetState returns the result of forgetting a placement. survivor may be nil.
func forgetState(gone *api.BlueprintPlacement, n *node, survivor *api.BlueprintPlacement) api.TaskResult {
	switch {
	case gone.Forget.Survivor == "" && gone.State == api.PlacementRemoved && !gone.Gone():
		return api.TaskResult{Output: "it has to stop first"}
	case survivor == nil || !survivor.Declared():
		return api.TaskResult{Output: "no placement of " + gone.Module + " is running on a connected node with a current agent"}
	}
	result := n.taskState(survivor, blueprint.ForgetTask(gone))
	result.Output = "beside " + survivor.Name + " on " + n.title() + reasonSuffix(result.Output)
	return result
}

// listHandOvers returns the progress of every evacuation, cancellation and forget task in in.Parent.
func listHandOvers(in *Input, nodes map[string]*Node, isDesired func(module string) bool) (all []api.HandOverStatus) {
	for i := 0; in.Parent != nil && i < len(in.Parent.Nodes); i++ {
		share := &in.Parent.Nodes[i]
		for at := range share.Placements {
			pl := &share.Placements[at]
			if !hasTask(pl) || !isDesired(pl.Module) {
				continue
			}
			n := &node{in: nodes[share.ID], now: *share}
			if h := n.handOverOf(pl, in); h != nil {
				all = append(all, *h)
			} else if f := pl.Forget; f != nil {
				at, survivor := findInBlueprint(in.Parent, nodes, f.Survivor)
				h := n.newHandOver(pl, api.HandOverForgetting, forgetState(pl, at, survivor))
				h.Since, h.Stalled = f.EndedAt, h.Stalled || in.CreatedAt.Sub(f.EndedAt) >= api.StallTime
				all = append(all, *h)
			}
		}
	}
	return all
}

func findInBlueprint(b *api.Blueprint, nodes map[string]*Node, id string) (*node, *api.BlueprintPlacement) {
	for i := 0; id != "" && i < len(b.Nodes); i++ {
		for at := range b.Nodes[i].Placements {
			if pl := &b.Nodes[i].Placements[at]; pl.ID == id {
				return &node{in: nodes[b.Nodes[i].ID], now: b.Nodes[i]}, pl
			}
		}
	}
	return nil, nil
}
