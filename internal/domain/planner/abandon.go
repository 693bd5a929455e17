package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// To abandon data is to let a placement leave or change although its data has no known copy. Only an
// operator can decide that. The decision is stored in the blueprint, on the placements that it
// names. The planner withdraws a decision that is no longer needed.

// Abandonments returns the data that is given up between two inputs of the planner. A
// placement gives up data if it must leave its node without a copy, if a new module version no longer
// keeps the data, or if a changed label gives the data another path. Like Impacts, Abandonments omits
// what an earlier change has already caused.
func Abandonments(before, after *Input) (all []blueprint.Abandonment) {
	b := before.Parent
	if b == nil {
		return nil
	}
	oldRules, newRules := newFleetRules(before), newFleetRules(after)
	versions := indexVersions(b)
	scaledDown := map[string]bool{} // the modules whose replica count is lowered
	unselected := map[string]bool{} // IDs of the placements whose node or disk their module no longer selects
	for i := range b.Nodes {
		n := &b.Nodes[i]
		for at := range n.Placements {
			pl := &n.Placements[at]
			old, next := oldRules.modules[pl.Module], newRules.modules[pl.Module]
			if next == nil || newRules.nodes[n.ID] == nil {
				continue // a removed module retains its data, and a node that has left the fleet has none
			}
			running := versions[versionKey{pl.Module, pl.Version}]
			if !next.HoldsData() && !running.HoldsData() {
				continue
			}

			// The placement stays, but a new version or label may make it stop using its data.
			isNewVersion := old == nil || old.Version != next.Version
			if drops := droppedData(pl, running, next); drops != "" && isNewVersion {
				all = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(n, pl), Version: next.Version, Drops: drops})
			}
			if drops := movedByLabels(pl, running, oldRules.nodes[n.ID], newRules.nodes[n.ID]); drops != "" {
				all = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(n, pl), Path: true, Drops: drops})
			}

			// The placement may have to leave its node.
			if old == nil || pl.HasEnded() || !next.HoldsData() {
				continue
			}
			if pl.Guest == "" { // a guest takes its disks along when it migrates
				if next.ChecksCopies() {
					continue // the planner removes the placement only once its data has a copy
				}
				place := placementLocation{n.ID, pl.Disk}
				if oldRules.matches(old, place) && !newRules.matches(next, place) && blueprint.KeepsData(pl, running, next) {
					all = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(n, pl)})
					unselected[pl.ID] = true
				}
			}
			if next.Place.Replicas < old.Place.Replicas {
				scaledDown[pl.Module] = true
			}
		}
	}
	if len(scaledDown) == 0 {
		return all
	}
	in := *after
	in.Parent = b
	p := loadPlan(&in, newInvalidDeclarations())
	for _, mod := range p.order {
		if !scaledDown[mod.name] || mod.desired == nil {
			continue
		}
		for _, r := range p.surplusPlacements(mod) {
			if n, pl := p.resolve(r); !unselected[pl.ID] && p.isProtected(mod, pl) {
				all = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(&n.planned, pl)})
			}
		}
	}
	return all
}

// movedByLabels names some data of placement pl whose path would change because its node's labels change.
// It returns "" if there is none. m is the placement's module version. The last two arguments are the
// node before and after the change, and the first of them may be nil.
func movedByLabels(pl *api.BlueprintPlacement, m *module.Module, before, after *Node) string {
	if before == nil || pl.HasEnded() {
		return ""
	}
	inputs := map[string]string{}
	for name := range pl.Inputs {
		label, isLabel := strings.CutPrefix(name, module.LabelPrefix)
		value := after.Labels[label]
		if !isLabel || value == before.Labels[label] {
			continue
		}
		// If a required label is deleted, the placement keeps its last value, so the path stays.
		if value != "" || !slices.Contains(m.RequiredLabels(), label) {
			inputs[name] = value
		}
	}
	_, data := movedData(pl, m, inputs)
	return data
}

// Releasable returns the data of the named module that request selects and that an operator can give
// up now. That is data which ended placements have left behind, and data that blocks a placement's
// removal, its update, or a change of the data's path. A request that selects the whole module gets
// only the data that was left behind.
func Releasable(in Input, name string, request api.ReleaseDataRequest) (all []blueprint.Abandonment) {
	p := loadPlan(&in, newInvalidDeclarations())
	for i := range p.nodes {
		for _, d := range blueprint.DataOn(p.nodes[i].planned.ReportedData, request.Disk) {
			isOnDisksNode := request.Disk == "" || p.nodes[i].disk(request.Disk) != nil
			isSelected := cmp.Or(request.Placement, d.Placement) == d.Placement && cmp.Or(request.Node, d.Node) == d.Node
			if d.Module == name && isSelected && isOnDisksNode {
				all = append(all, blueprint.Abandonment{PlacementData: d})
			}
		}
	}
	mod := p.moduleState(name)
	surplus := p.countSurplus(mod)
	for _, r := range mod.placements {
		// An abandoned replica already accounts for one of the surplus. An abandoned guest does not, because
		// the planner chooses guests by their numbers.
		if _, pl := p.resolve(r); pl.Abandoned && !pl.HasEnded() && pl.Guest == "" {
			surplus--
		}
	}
	// In the switch below, an empty case skips the placement.
	namesPlacement := request.Placement != ""
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		a := blueprint.Abandonment{PlacementData: blueprint.DataOf(&n.planned, pl)}
		switch {
		case namesPlacement && request.Placement != pl.ID,
			request.Node != "" && request.Node != n.planned.ID,
			request.Disk != "" && request.Disk != pl.Disk: // not selected
		case pl.LeftData():
			all = append(all, a)
		case request == api.ReleaseDataRequest{}, mod.desired == nil, n.input == nil, !p.isProtected(mod, pl):
			// The request is for the whole module, or the placement has no data that could block a change.
		case !p.needsEvacuation(pl) && pl.Guest == "" && p.isUnwanted(n, pl, mod.desired), // it must leave its node
			!p.needsEvacuation(pl) && namesPlacement && surplus > 0: // the operator chooses it for a scale-down
			all = append(all, a)
		case namesPlacement && droppedData(pl, p.versionOf(pl), mod.desired) != "":
			a.Version = mod.desired.Version
			all = append(all, a)
		case namesPlacement && pl.InDeclaration():
			if variables, _ := movedData(pl, p.versionOf(pl), targetInputs(pl)); len(variables) > 0 {
				a.Path = true
				all = append(all, a)
			}
		}
	}
	return all
}

// countSurplus returns how many more replicas a module has than it should. A replica and its
// replacement count as one.
func (p *plan) countSurplus(mod *moduleState) (count int) {
	if mod.desired == nil || mod.desired.Place.Replicas == 0 {
		return 0
	}
	s := &replicaSet{p: p, mod: mod}
	for _, r := range mod.placements {
		if _, pl := p.resolve(r); !pl.HasEnded() && !s.isActiveReplacement(pl) {
			count++
		}
	}
	return count - mod.desired.Place.Replicas
}

// withdrawAbandonments protects abandoned data again once its placement no longer has to leave, or
// the version that drops the data is no longer desired. Otherwise an operator's old decision could
// permit a later, unrelated removal.
func (p *plan) withdrawAbandonments() {
	for _, mod := range p.order {
		if !mod.hasAbandoned || mod.desired == nil {
			continue
		}
		hasSurplus := p.countSurplus(mod) > 0
		for _, r := range mod.placements {
			n, pl := p.resolve(r)
			isAbandoned := pl.Abandoned && !pl.HasEnded()
			mayStay := isAbandoned && !hasSurplus && !n.mustKeepPlacements()
			switch {
			// A guest that must leave its node migrates with its disks, so its data stays abandoned only
			// while a scale-down is pending.
			case mayStay && (pl.Guest != "" || !p.isUnwanted(n, pl, mod.desired)):
				n.editPlacement(r.at).Abandoned = false
				p.reportDone(n.subjectOf(pl), dataProtectedAsItStays, pl.Name, n.title())
			case pl.AbandonedFor != 0 && pl.AbandonedFor != mod.desired.Version:
				n.editPlacement(r.at).AbandonedFor = 0
				p.reportDone(n.subjectOf(pl), dataProtectedByOtherVersion, pl.Name, n.title())
			}
		}
	}
}
