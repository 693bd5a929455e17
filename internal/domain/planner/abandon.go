package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// An operator's decision to abandon data is stored in the blueprint, on the placements that it names.
// The planner never makes one, and withdraws one that is no longer needed.

// Abandonments returns the data that changing the input from before to after gives up, because its
// placements must leave without a copy, or get a version or labels that drop it. Like Impacts, it omits
// what an earlier change has caused.
func Abandonments(before, after *Input) (all []blueprint.Abandonment) {
	b := before.Parent
	if b == nil {
		return nil
	}
	was, now := newFleetRules(before), newFleetRules(after)
	p := &plan{defs: versionsOf(b)}
	replicas := map[string][]site{} // of the modules that are scaled down
	unselected := map[string]bool{}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			pl := &b.Nodes[i].Placements[at]
			old, next := was.modules[pl.Module], now.modules[pl.Module]
			if next == nil || now.nodes[b.Nodes[i].ID] == nil || !next.HoldsData() && !p.versionOf(pl).HoldsData() {
				continue
			}
			n := &b.Nodes[i]
			if drops := droppedData(pl, p.versionOf(pl), next); drops != "" && (old == nil || old.Version != next.Version) {
				all = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(n, pl), Version: next.Version, Drops: drops})
			}
			if drops := movedByLabels(pl, p.versionOf(pl), was.nodes[n.ID], now.nodes[n.ID]); drops != "" {
				all = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(n, pl), Path: true, Drops: drops})
			}
			if old == nil || pl.HasEnded() || !next.HoldsData() || next.ChecksCopies() && pl.Guest == "" {
				continue
			}
			place := placementSite{n.ID, pl.Disk}
			if pl.Guest == "" && was.matches(old, place) && !now.matches(next, place) && blueprint.HasData(pl, p.versionOf(pl)) {
				all, unselected[pl.ID] = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(n, pl)}), true
			}
			if next.Place.Replicas < old.Place.Replicas {
				replicas[pl.Module] = append(replicas[pl.Module], site{&node{in: now.nodes[n.ID], now: *n}, at})
			}
		}
	}
	for _, name := range sortedKeys(replicas) {
		for _, s := range now.surplus(name, replicas[name]) {
			if pl := s.placement(); !unselected[pl.ID] && blueprint.HasData(pl, p.versionOf(pl)) {
				all = append(all, blueprint.Abandonment{PlacementData: blueprint.DataOf(&s.n.now, pl)})
			}
		}
	}
	return all
}

// movedByLabels names the data of pl, a placement of version m, whose path changes with its node's labels.
func movedByLabels(pl *api.BlueprintPlacement, m *module.Module, before, after *Node) string {
	inputs := map[string]string{}
	for name := range pl.Inputs {
		label, isLabel := strings.CutPrefix(name, module.LabelPrefix)
		value := after.Labels[label]
		// A placement keeps the last value of a label that it cannot do without.
		if isLabel && before != nil && !pl.HasEnded() && value != before.Labels[label] &&
			(value != "" || !slices.Contains(m.RequiredLabels(), label)) {
			inputs[name] = value
		}
	}
	_, data := movedData(pl, m, inputs)
	return data
}

// surplus chooses the replicas that a scale-down ends: those that are abandoned, have never run or
// must leave anyway, and then the highest numbers. Guests go by their numbers alone.
func (f fleetRules) surplus(name string, all []site) []site {
	m, live := f.modules[name], map[string]bool{}
	for _, s := range all {
		live[s.placement().ID] = true
	}
	all = slices.DeleteFunc(all, func(s site) bool { return live[s.placement().Replaces] })
	rank := func(s site) int {
		switch pl := s.placement(); {
		case pl.Guest != "":
		case pl.Abandoned || pl.Since == 0:
			return 0
		case s.n.in.Policy == api.PolicyGracefulRemove || !f.matches(m, placementSite{s.n.now.ID, pl.Disk}):
			return 1
		}
		return 2
	}
	slices.SortStableFunc(all, func(a, b site) int {
		return cmp.Or(rank(a)-rank(b), b.placement().Number-a.placement().Number)
	})
	return all[:max(0, len(all)-m.Place.Replicas)]
}

// Releasable returns the data of a module that r selects and an operator can give up now: what was
// left behind, and what keeps a placement from leaving, from its update or from a new path.
func Releasable(in Input, name string, r api.ReleaseDataRequest) (all []blueprint.Abandonment) {
	p := loadPlan(&in, newInvalidDeclarations())
	k := p.moduleState(name)
	surplus := p.countSurplus(k)
	for _, at := range k.all {
		if _, pl := p.at(at); pl.Abandoned && !pl.HasEnded() && pl.Guest == "" { // the planner chooses among guests
			surplus--
		}
	}
	for _, at := range k.all {
		n, pl := p.at(at)
		a := blueprint.Abandonment{PlacementData: blueprint.DataOf(&n.now, pl)}
		switch {
		case r.Placement != "" && r.Placement != pl.ID, r.Node != "" && r.Node != n.now.ID, r.Disk != "" && r.Disk != pl.Disk:
		case pl.LeftData():
			all = append(all, a)
		case r == api.ReleaseDataRequest{}, k.desired == nil, n.in == nil, !p.isProtected(k, pl):
		case !p.needsEvacuation(pl) && (pl.Guest == "" && p.isUnwanted(n, pl, k.desired) || surplus > 0 && r.Placement != ""):
			all = append(all, a)
		case r.Placement != "" && droppedData(pl, p.versionOf(pl), k.desired) != "":
			a.Version = k.desired.Version
			all = append(all, a)
		case r.Placement != "" && pl.InDeclaration():
			if variables, _ := movedData(pl, p.versionOf(pl), p.currentInputs(n, p.versionOf(pl))); len(variables) > 0 {
				a.Path = true
				all = append(all, a)
			}
		}
	}
	return all
}

// countSurplus returns how many more replicas a module has than it should. A replica and its
// replacement count as one.
func (p *plan) countSurplus(k *moduleState) (count int) {
	if k.desired == nil || k.desired.Place.Replicas == 0 {
		return 0
	}
	s := &service{p: p, k: k}
	for _, r := range k.all {
		if _, pl := p.at(r); !pl.HasEnded() && !s.isActiveReplacement(pl) {
			count++
		}
	}
	return count - k.desired.Place.Replicas
}

// withdrawAbandonments protects the placements again that no longer have to leave, so that a
// decision cannot be used for a later, unrelated removal.
func (p *plan) withdrawAbandonments() {
	for _, k := range p.order {
		if !k.hasAbandoned || k.desired == nil {
			continue
		}
		surplus := p.countSurplus(k) > 0
		for _, r := range k.all {
			n, pl := p.at(r)
			lapsed := pl.Abandoned && !pl.HasEnded() && !surplus && !n.keepsPlacements() && (pl.Guest != "" || !p.isUnwanted(n, pl, k.desired))
			switch {
			case lapsed:
				n.editPlacement(r.at).Abandoned = false
				p.reportDone(n.subjectOf(pl), "the data of %s on %s is protected again: it no longer has to leave", pl.Name, n.title())
			case pl.AbandonedFor != 0 && pl.AbandonedFor != k.desired.Version:
				n.editPlacement(r.at).AbandonedFor = 0
				p.reportDone(n.subjectOf(pl), "the data of %s on %s is protected again: another version is desired", pl.Name, n.title())
			}
		}
	}
}
