package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// finish is the last phase of a pass. It assigns each changed node its new declaration generation
// and assembles the blueprint. If nothing has changed, it returns the parent blueprint. The
// placements must be final by now, because DNS records and overlay peers are derived from them.
func (p *plan) finish() (api.Blueprint, api.PlanReport) {
	zone, zoneChanged := p.finishZone()
	p.updateOverlayPeers()
	p.bumpDependents()
	p.bumpSuperseded() // last, because it only concerns nodes that have no new generation yet
	// After the database was restored, the DNS zone or the overlay's peer list may need a new version even
	// if its content is the same.
	sharedChanged := p.reissuesShared() || zoneChanged
	listsChanged := p.droppedNode || p.rolloutsChanged || p.guestsChanged
	changed := sharedChanged || listsChanged
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration > 0 {
			n.planned.Generation = n.newGeneration
			p.updateKinds(n)
		}
		changed = changed || n.changed
	}
	if len(p.report.Done) == 0 {
		p.report.Done = nil
	}
	if p.input.Parent != nil {
		p.report.Parent = p.input.Parent.ID
		if !changed {
			return *p.input.Parent, p.report
		}
	}
	b := api.Blueprint{
		ID:                 p.input.ID,
		Parent:             p.report.Parent,
		CreatedAt:          p.input.CreatedAt,
		Reason:             p.input.Reason,
		Nodes:              p.blueprintNodes(),
		Rollouts:           p.collectRollouts(),
		Guests:             p.collectGuests(),
		DNS:                zone,
		LastOverlayAddress: p.lastOverlayAddress,
	}
	known := make([]module.Module, 0, len(p.versions))
	for _, m := range p.versions {
		known = append(known, *m)
	}
	var parentGroups map[string][]api.GroupMember
	if p.input.Parent != nil {
		parentGroups = p.input.Parent.Groups
	}
	b.Modules = blueprint.UsedModules(&b, known)
	b.Groups = blueprint.UsedGroups(b.Nodes, parentGroups, p.groups)
	p.versionShared(&b) // sets the versions of the DNS zone and the overlay's peer list
	p.report.Blueprint = b.ID
	return b, p.report
}

// updateKinds updates the Kind of the node's placements whose new version makes their module a base
// module (one that a node needs before any other), or stops it from being one.
func (p *plan) updateKinds(n *node) {
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; pl.Kind != api.PlacementService {
			if m := p.versionOf(pl); m != nil && kindOf(m) != pl.Kind {
				n.editPlacement(at).Kind = kindOf(m)
			}
		}
	}
}

func (p *plan) blueprintNodes() []api.BlueprintNode {
	all := make([]api.BlueprintNode, len(p.nodes))
	for i := range p.nodes {
		all[i] = p.nodes[i].planned
	}
	return all
}

// bumpDependents gives a new declaration generation to each node whose templates use something that has
// changed: a list of a module's placements (such as db.addresses), or the node's address or hostname.
// It covers only changes that restart and reload nothing; rollouts handle the others.
func (p *plan) bumpDependents() {
	usesChangedList, usesOwnAddress := p.affectedModules()
	if len(usesChangedList)+len(usesOwnAddress) == 0 {
		return
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration > 0 || n.hasLeftFleet() {
			continue
		}
		for at := range n.planned.Placements {
			pl := &n.planned.Placements[at]
			if !pl.InDeclaration() {
				continue
			}
			v := versionKey{pl.Module, pl.Version}
			listChanged := usesChangedList[v] && !p.onlySelfChanged(i, pl)
			if listChanged || usesOwnAddress[v] && p.addressChanged(n) {
				n.bumpGeneration()
				break
			}
		}
	}
}

// bumpSuperseded gives a new declaration generation to each node whose agent may have received a
// higher generation than the blueprint's, and so would reject the blueprint's declaration. That
// happens after an older blueprint is restored, or after the node was sent a declaration that lacks
// its placements.
func (p *plan) bumpSuperseded() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration > 0 || n.input == nil || n.hasLeftFleet() {
			continue
		}
		if n.planned.Generation == 0 || n.generationFloor() <= n.planned.Generation {
			continue
		}
		// Nothing is needed if the declaration with the higher generation was made from this blueprint's
		// generation, as after a change to the resources that are declared directly on the node.
		if n.input.Planned == n.planned.Generation && n.generationFloor() == n.input.Floor {
			continue
		}
		p.reportDone(subject{node: n.planned.ID}, declarationReissued, n.title(), n.generationFloor(), n.planned.Generation)
		n.bumpGeneration()
	}
}

// affectedModules returns the module versions whose templates use a member list (such as
// db.addresses) that has changed, and the versions that use their own node's address or hostname. It
// ignores variables whose change restarts the placement.
func (p *plan) affectedModules() (usesChangedList, usesOwnAddress map[versionKey]bool) {
	usesChangedList, usesOwnAddress = map[versionKey]bool{}, map[versionKey]bool{}
	// The template variable module.Admitted lists the placements of a module and of the modules that depend
	// on it. Compare its old and new value directly, because it also changes when an agent confirms that a
	// placement has stopped, which markChanged does not record in changedNode.
	for v, m := range p.versions {
		inputs := p.inputsOf(m)
		if !inputs.usesAdmitted || slices.Contains(inputs.pinned, module.Admitted) || p.input.Parent == nil {
			continue
		}
		if !slices.Equal(p.admitted(v.name, p.input.Parent.Nodes), p.admitted(v.name, p.blueprintNodes())) {
			usesChangedList[v] = true
		}
	}
	anyChanged := false
	for _, mod := range p.moduleStates {
		anyChanged = anyChanged || mod.changedNode != noNode
	}
	if !anyChanged {
		return usesChangedList, usesOwnAddress
	}
	for v, m := range p.versions {
		for _, name := range m.Names() {
			group, _, isList := module.SplitListName(name)
			if group == module.Peers {
				group = v.name
			}
			switch {
			case slices.Contains(p.inputsOf(m).pinned, blueprint.InputKey(name)):
				// Only a rollout changes this variable.
			case !isList:
				usesOwnAddress[v] = usesOwnAddress[v] || name == "node.address" || name == "node.hostname"
			case group == module.Fleet, p.moduleStates[group] != nil && p.moduleStates[group].changedNode != noNode:
				usesChangedList[v] = true
			}
		}
	}
	return usesChangedList, usesOwnAddress
}

// onlySelfChanged reports whether pl, on node i, is the only changed placement of its module, and
// the only list of placements that the module's templates use is "peers". That list omits pl itself,
// so the declaration of pl is then unchanged.
func (p *plan) onlySelfChanged(i int, pl *api.BlueprintPlacement) bool {
	m := p.versionOf(pl)
	if p.moduleStates[pl.Module].changedNode != i {
		return false
	}
	for _, name := range m.Names() {
		if group, _, isList := module.SplitListName(name); isList && group != module.Peers {
			return false
		}
	}
	onNode := 0
	for _, other := range p.nodes[i].planned.Placements {
		if other.Module == pl.Module && !other.Gone() {
			onNode++
		}
	}
	return onNode == 1
}
