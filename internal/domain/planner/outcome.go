package planner

import (
	"cmp"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// An outcome is a plan that is carried to its end at once, for the review of a change. It makes the
// planner's choices and passes its gates, but leaves out whatever only delays a step: the disruption
// budget, canaries, pauses and disconnected nodes. Those would hide what a change does in the end. It
// assumes that an operator gives up all data that is in the way.
type outcome struct {
	*plan
	modules  map[string]*moduleOutcome
	renderer *blueprint.Renderer // nil until declarationError needs it
}

// A moduleOutcome is what becomes of the placements of one module.
type moduleOutcome struct {
	desired *module.Module    // as the input has it, even if the planner keeps another version for now
	total   int               // its placements at the start; a replica and its replacement count as one
	ended   int               // how many of them end without a replacement
	endedOn map[string]string // the node's name, by the ID of each such placement; empty for a scale-down
	staying []placementRef    // the placements that have to take the desired version

	abandoned   []blueprint.Abandonment // the data that is given up, except by a scale-down
	surplusData []blueprint.Abandonment // the data that a scale-down gives up
}

// findOutcome decides which placements end, and which data is given up.
func findOutcome(in Input) *outcome {
	o := &outcome{plan: loadPlan(&in, newInvalidDeclarations()), modules: map[string]*moduleOutcome{}}
	for name, mod := range o.moduleStates {
		o.modules[name] = o.countEnded(mod) // before settleDesired, which begins to remove them
	}
	o.settleDesired()
	for _, mod := range o.order {
		if result := o.modules[mod.name]; result.desired != nil && mod.desired != nil {
			o.followPlacements(mod, result)
		}
	}
	return o
}

// countEnded counts a module's placements, and those that its desired version does not keep.
func (o *outcome) countEnded(mod *moduleState) *moduleOutcome {
	m := module.Find(o.input.Modules, mod.name)
	result := &moduleOutcome{desired: m, endedOn: map[string]string{}}
	replicas := &replicaSet{p: o.plan, mod: mod}
	for _, r := range mod.placements {
		n, pl := o.resolve(r)
		if n.input == nil || pl.HasEnded() || replicas.isActiveReplacement(pl) {
			continue
		}
		result.total++
		// A replica is not lost with its node's labels, because it leaves only when it is replaced.
		if m == nil || m.Place.Replicas == 0 && !n.isSelected(pl, m) {
			result.endedOn[pl.ID] = n.input.shortName()
		}
	}
	result.ended = len(result.endedOn)
	if m != nil && m.Place.Replicas > 0 {
		result.ended = max(0, result.total-m.Place.Replicas)
	}
	return result
}

// followPlacements finds the placements of a desired module that stay, and the data that is given up.
func (o *outcome) followPlacements(mod *moduleState, result *moduleOutcome) {
	m := mod.desired
	for _, r := range mod.placements {
		n, pl := o.resolve(r)
		if n.input == nil || n.hasLeftFleet() {
			continue
		}
		running := o.versionOf(pl)
		if drops := droppedData(pl, running, m); drops != "" {
			result.abandoned = append(result.abandoned, blueprint.Abandonment{PlacementData: o.dataOf(r), Version: m.Version, Drops: drops})
			n.editPlacement(r.at).AbandonedFor = m.Version
		}
		if pl.HasEnded() {
			continue
		}
		if blueprint.HasData(pl, running) && !pl.AbandonedPath {
			if _, drops := movedData(pl, running, o.desiredInputs(n, pl)); drops != "" {
				result.abandoned = append(result.abandoned, blueprint.Abandonment{PlacementData: o.dataOf(r), Path: true, Drops: drops})
			}
		}
		if pl.Guest == "" && !n.isSelected(pl, m) { // a guest takes its disks along when it migrates
			result.abandoned = append(result.abandoned, o.abandon(mod, r)...)
		}
		if !o.isUnwanted(n, pl, m) {
			result.staying = append(result.staying, r)
		}
	}
	if result.ended == 0 || m.Place.Replicas == 0 {
		return
	}
	isSurplus := map[placementRef]bool{}
	for _, r := range o.surplusPlacements(mod) {
		result.surplusData = append(result.surplusData, o.abandon(mod, r)...)
		isSurplus[r] = true
	}
	result.staying = slices.DeleteFunc(result.staying, func(r placementRef) bool { return isSurplus[r] })
}

// abandon gives up the data of a placement that has to leave, if the planner would wait for an operator
// to do so. The result has at most one element.
func (o *outcome) abandon(mod *moduleState, r placementRef) []blueprint.Abandonment {
	n, pl := o.resolve(r)
	awaitsCopy := pl.Guest == "" && mod.desired.ChecksCopies()
	if awaitsCopy || !o.isProtected(mod, pl) {
		return nil
	}
	data := o.dataOf(r)
	if data.Ended { // it only returns with its module, and the decision would release its retained data at once
		return nil
	}
	n.editPlacement(r.at).Abandoned = true
	return []blueprint.Abandonment{{PlacementData: data}}
}

// dataOf describes the data of a placement as the stored blueprint has it, where a decision is recorded.
func (o *outcome) dataOf(r placementRef) api.PlacementData {
	n, pl := o.resolve(r)
	stored := o.parentNode(n.planned.ID)
	at := slices.IndexFunc(stored.Placements, func(other api.BlueprintPlacement) bool { return other.ID == pl.ID })
	return blueprint.DataOf(stored, &stored.Placements[at])
}

// updateAll removes the placements that do not stay, and gives the desired version to all others that can
// take it. One update can make room for another, so it repeats until nothing changes.
func (o *outcome) updateAll() {
	stays := map[placementRef]bool{}
	for _, result := range o.modules {
		for _, r := range result.staying {
			stays[r] = true
		}
	}
	for _, mod := range o.moduleStates {
		for _, r := range mod.placements {
			if !stays[r] {
				n := &o.nodes[r.node]
				pl := n.editPlacement(r.at)
				pl.State = api.PlacementRemoved
				o.advanceRunState(n, pl, lifecycle.RemovePlacement)
				o.advanceRunState(n, pl, lifecycle.WriteOffPlacement)
			}
		}
	}
	o.capacityComputed = false
	for changed := true; changed; {
		changed = false
		for _, mod := range o.order {
			for _, r := range o.modules[mod.name].staying {
				n, pl := o.resolve(r)
				if pl.Version == mod.desired.Version {
					continue
				}
				// Modules that wait for each other's resources are updated together; see swapResources.
				if reason := o.updateBlocker(n, pl, mod.desired); reason == nil || isEndingConflict(reason) {
					o.setVersion(n, n.editPlacement(r.at), mod.desired.Version)
					changed = true
				}
			}
		}
	}
}

// declarationError returns why the declaration of the node with the given index would be invalid, or nil.
// The placements must not change after its first call.
func (o *outcome) declarationError(index int) error {
	if o.renderer == nil {
		b, _ := o.finish()
		b.Nodes = slices.Clone(b.Nodes) // they are modified below, and may be those of the stored blueprint
		o.renderer = blueprint.NewRenderer(&b)
	}
	n := &o.nodes[index]
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; pl.InDeclaration() && o.versionOf(pl) != nil {
			n.editPlacement(at).Inputs = o.desiredInputs(n, pl)
		}
	}
	o.renderer.Node(n.planned.ID).Placements = n.planned.Placements
	err := o.renderer.Validate(n.planned.ID, nil)
	if conflict := o.renderer.OwnConflict(n.planned.ID, n.input.Own, n.planned.Placements); conflict != nil {
		return cmp.Or[error](err, conflict)
	}
	return err
}

// desiredInputs returns the Inputs of a placement with the desired values of its node's variables.
func (p *plan) desiredInputs(n *node, pl *api.BlueprintPlacement) map[string]string {
	inputs := maps.Collect(maps.All(pl.Inputs))
	for _, name := range p.inputsInUse(pl).pinned {
		if !api.IsListInput(name) && !api.IsSecretInput(name) {
			inputs[name] = p.desiredInput(n, pl, name)
		}
	}
	return inputs
}
