package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// finish is the last phase of a pass. It assigns each changed node its new declaration generation and
// assembles the blueprint. It needs the placements to be final, because DNS records and overlay peers
// follow them. bumpSuperseded comes last, because it is only for nodes that have no new generation yet.
func (p *plan) finish() (api.Blueprint, api.PlanReport) {
	zone, zoneChanged := p.finishZone()
	p.updateOverlayPeers()
	p.bumpDependents()
	p.bumpSuperseded()
	changed := p.reissuesShared() || p.dropped || p.rolloutsChanged || zoneChanged || p.guestsChanged
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration > 0 {
			n.now.Generation = n.newGeneration
			p.updateKinds(n)
		}
		changed = changed || n.changed
	}
	if len(p.report.Done) == 0 {
		p.report.Done = nil
	}
	if p.in.Parent != nil {
		p.report.Parent = p.in.Parent.ID
		if !changed {
			return *p.in.Parent, p.report
		}
	}
	b := api.Blueprint{ID: p.in.ID, Parent: p.report.Parent, CreatedAt: p.in.CreatedAt, Reason: p.in.Reason, Nodes: p.blueprintNodes(), Rollouts: p.collectRollouts(), Guests: p.collectGuests(), DNS: zone,
		LastOverlayAddress: p.lastOverlayAddress}
	known := make([]module.Module, 0, len(p.defs))
	for _, m := range p.defs {
		known = append(known, *m)
	}
	var parentGroups map[string][]api.GroupMember
	if p.in.Parent != nil {
		parentGroups = p.in.Parent.Groups
	}
	b.Modules, b.Groups = blueprint.UsedModules(&b, known), blueprint.UsedGroups(b.Nodes, parentGroups, p.groups)
	p.versionShared(&b)
	p.report.Blueprint = b.ID
	return b, p.report
}

// updateKinds follows the placements whose new version makes their module a base module, or no longer one.
func (p *plan) updateKinds(n *node) {
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; pl.Kind != api.PlacementService {
			if m := p.versionOf(pl); m != nil && kindOf(m) != pl.Kind {
				n.editPlacement(at).Kind = kindOf(m)
			}
		}
	}
}

func (p *plan) blueprintNodes() []api.BlueprintNode {
	all := make([]api.BlueprintNode, len(p.nodes))
	for i := range p.nodes {
		all[i] = p.nodes[i].now
	}
	return all
}

// bumpDependents gives a new declaration generation to nodes whose templates refer to
// something that changed and restarts nothing. refreshInputs handles the rest.
func (p *plan) bumpDependents() {
	lists, own := p.affectedModules()
	if len(lists)+len(own) == 0 {
		return
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration > 0 || n.isGone() {
			continue
		}
		for at := range n.now.Placements {
			pl := &n.now.Placements[at]
			k := key{pl.Module, pl.Version}
			if pl.InDeclaration() && (lists[k] && !p.onlySelfChanged(i, pl) || own[k] && p.addressChanged(n)) {
				n.bumpGeneration()
				break
			}
		}
	}
}

// bumpSuperseded gives a new declaration generation to nodes whose agent may have a
// newer one than the blueprint. This happens after an older blueprint is restored, or
// after a declaration that lacks its share. One that only amends the share needs none.
func (p *plan) bumpSuperseded() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration > 0 || n.in == nil || n.isGone() || n.now.Generation == 0 || n.generationFloor() <= n.now.Generation {
			continue
		}
		if n.in.Planned == n.now.Generation && n.generationFloor() == n.in.Floor {
			continue
		}
		p.reportDone(subject{node: n.now.ID}, "node %s gets its declaration again: generation %d has superseded the blueprint's generation %d", n.title(), n.generationFloor(), n.now.Generation)
		n.bumpGeneration()
	}
}

// affectedModules returns the modules whose templates use a list of placements (such as
// db.addresses) that changed, and those that use their own node's address or hostname.
func (p *plan) affectedModules() (lists, own map[key]bool) {
	lists, own = map[key]bool{}, map[key]bool{}
	for k, m := range p.defs {
		// This list also changes when a stop is confirmed, which moves no placement.
		if in := p.inputsOf(m); in.usesAdmitted && !slices.Contains(in.pinned, module.Admitted) && p.in.Parent != nil &&
			!slices.Equal(p.admitted(k.name, p.in.Parent.Nodes), p.admitted(k.name, p.blueprintNodes())) {
			lists[k] = true
		}
	}
	found := false
	for _, k := range p.moduleStates {
		found = found || k.moved != nowhere
	}
	if !found {
		return lists, own
	}
	for k, m := range p.defs {
		for _, name := range m.Names() {
			of, _, is := module.SplitListName(name)
			if of == module.Peers {
				of = k.name
			}
			switch {
			case slices.Contains(p.inputsOf(m).pinned, blueprint.InputKey(name)):
			case !is:
				own[k] = own[k] || name == "node.address" || name == "node.hostname"
			case of == module.Fleet || p.moduleStates[of] != nil && p.moduleStates[of].moved != nowhere:
				lists[k] = true
			}
		}
	}
	return lists, own
}

// onlySelfChanged reports whether pl is the only changed placement of its module, in
// which case its list of peers is unchanged.
func (p *plan) onlySelfChanged(i int, pl *api.BlueprintPlacement) bool {
	m := p.versionOf(pl)
	if p.moduleStates[pl.Module].moved != moved(i) {
		return false
	}
	for _, name := range m.Names() {
		if of, _, is := module.SplitListName(name); is && of != module.Peers {
			return false
		}
	}
	here := 0
	for _, other := range p.nodes[i].now.Placements {
		if other.Module == pl.Module && !other.Gone() {
			here++
		}
	}
	return here == 1
}
