package planner

import (
	"cmp"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// To abandon data is to let a placement leave or change although its data has no known copy. Only an
// operator can decide that. The decision is stored in the blueprint, on the placements that it
// names. The planner withdraws a decision that is no longer needed.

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
