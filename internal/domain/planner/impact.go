package planner

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// The functions in this file judge a change before it is stored. They compare the planner's input
// before and after the change, and use only the target blueprint, the modules, and the names
// and labels of nodes and disks. They evaluate the placement rules directly, because
// the planner may take any number of steps to carry out a change.

// Impacts returns the harm that a change would do, sorted by module. The arguments are the planner's
// input before and after the change. A module is listed if the change makes it match no node, abandons
// its data, or ends more than half of its placements. A module that configures the host itself is listed
// if any of its placements ends. Harm that an earlier change already caused is not reported again, but
// placements that are still due to end because of it count toward the half.
func Impacts(before, after *Input) []api.Impact {
	oldRules, newRules := newFleetRules(before), newFleetRules(after)
	placements := livePlacements(before.Parent, newRules.nodes)
	names := slices.Concat(slices.Collect(maps.Keys(oldRules.modules)), slices.Collect(maps.Keys(newRules.modules)))
	slices.Sort(names)
	abandoned := map[string][]blueprint.Abandonment{}
	for _, a := range Abandonments(before, after) {
		abandoned[a.Module] = append(abandoned[a.Module], a)
	}
	var impacts []api.Impact
	for _, name := range slices.Compact(names) {
		old, next := oldRules.modules[name], newRules.modules[name]
		impact := api.Impact{Module: name, Total: len(placements[name])}
		// Matching no node is news only if the module matched before, or its placement rules have changed.
		impact.MatchesNoNode = newRules.matchesNoNode(next)
		newlyUnmatched := false
		if impact.MatchesNoNode {
			newlyUnmatched = !oldRules.matchesNoNode(old) ||
				old.Place.String() != next.Place.String() ||
				!slices.Equal(old.RequiredLabels(), next.RequiredLabels())
		}

		// Count the placements that end. newlyEnded says that this change, not an earlier one, ends some.
		newlyEnded := false
		if next != nil && next.Place.Replicas > 0 {
			impact.Ended = max(0, impact.Total-next.Place.Replicas)
			newlyEnded = impact.Ended > 0 && (old == nil || next.Place.Replicas < old.Place.Replicas)
		} else {
			for _, pl := range placements[name] {
				if !newRules.selects(next, pl) {
					impact.Ended++
					impact.Nodes = append(impact.Nodes, newRules.nodes[pl.node].shortName())
					newlyEnded = newlyEnded || old == nil || oldRules.selects(old, pl)
				}
			}
			slices.Sort(impact.Nodes)
			impact.Nodes = slices.Compact(impact.Nodes)
		}
		for _, a := range abandoned[name] {
			impact.Drops = cmp.Or(impact.Drops, a.Drops)
			// One placement can have several abandonments, which are adjacent.
			if count := len(impact.Data); count == 0 || impact.Data[count-1] != a.PlacementData {
				impact.Data = append(impact.Data, a.PlacementData)
			}
		}
		impact.AbandonsData = len(impact.Data) > 0 || newlyEnded && anyVersionHoldsData(before.Parent, cmp.Or(old, next))
		impact.HostConfiguration = newlyEnded && cmp.Or(old, next).RunsWhileDrained()
		endsMost := newlyEnded && 2*impact.Ended > impact.Total
		losesPlacements := endsMost || impact.HostConfiguration
		if newlyUnmatched || impact.AbandonsData || losesPlacements {
			impacts = append(impacts, impact)
		}
	}
	return impacts
}

// anyVersionHoldsData reports whether m, or a version of it that is still placed, holds data.
func anyVersionHoldsData(b *api.Blueprint, m *module.Module) bool {
	return m.HoldsData() ||
		slices.ContainsFunc(b.Modules, func(other module.Module) bool { return other.Name == m.Name && other.HoldsData() })
}

// fleetRules indexes the desired modules and the nodes that are in the fleet.
type fleetRules struct {
	modules map[string]*module.Module
	nodes   map[string]*Node
}

func newFleetRules(in *Input) fleetRules {
	f := fleetRules{map[string]*module.Module{}, make(map[string]*Node, len(in.Nodes))}
	for i := range in.Modules {
		f.modules[in.Modules[i].Name] = &in.Modules[i]
	}
	for i := range in.Nodes {
		if n := &in.Nodes[i]; n.State != api.NodeDecommissioned && n.Policy != api.PolicyExpunged {
			f.nodes[n.ID] = n
		}
	}
	return f
}

// A placementLocation is the node and the durable disk of a placement.
type placementLocation struct{ node, disk string }

// livePlacements returns, by module, the placements on the given nodes that have not
// ended. A replica and its replacement count as one.
func livePlacements(b *api.Blueprint, nodes map[string]*Node) map[string][]placementLocation {
	if b == nil {
		return nil
	}
	each := func(visit func(node string, pl *api.BlueprintPlacement)) {
		for i := range b.Nodes {
			n := &b.Nodes[i]
			for at := range n.Placements {
				if pl := &n.Placements[at]; nodes[n.ID] != nil && !pl.HasEnded() {
					visit(n.ID, pl)
				}
			}
		}
	}
	replaced := map[string]bool{}
	each(func(_ string, pl *api.BlueprintPlacement) {
		if pl.Replaces != "" {
			replaced[pl.Replaces] = true
		}
	})
	all := map[string][]placementLocation{}
	each(func(node string, pl *api.BlueprintPlacement) {
		if !replaced[pl.ID] {
			all[pl.Module] = append(all[pl.Module], placementLocation{node, pl.Disk})
		}
	})
	return all
}

// selects reports whether module m keeps its placement at the given place. m is nil if the module is
// not desired. Replicas are kept wherever they are, because they leave a node only when they are
// replaced.
func (f fleetRules) selects(m *module.Module, place placementLocation) bool {
	if m == nil || f.nodes[place.node] == nil {
		return false
	}
	return m.Place.Replicas > 0 || f.matches(m, place)
}

// matches reports whether the node and disk of a placement satisfy m's label selectors, and whether the
// node is in m's list of pinned nodes, if m has one.
func (f fleetRules) matches(m *module.Module, place placementLocation) bool {
	n := f.nodes[place.node]
	return n != nil && selectsNode(m, n) && !slices.ContainsFunc(n.Disks, func(d Disk) bool {
		return m.Place.EachDisk && d.ID == place.disk && !module.Selects(m.Place.WhereDisk, d.Labels)
	})
}

func selectsNode(m *module.Module, n *Node) bool {
	return module.Selects(m.Place.Where, n.Labels) && (len(m.Place.Pinned) == 0 || slices.Contains(m.Place.Pinned, n.ID))
}

// matchesNoNode reports whether m is desired and the fleet has nodes, but none with the
// labels that m requires.
func (f fleetRules) matchesNoNode(m *module.Module) bool {
	if m == nil || len(f.nodes) == 0 {
		return false
	}
	diskMatches := func(d Disk) bool { return module.Selects(m.Place.WhereDisk, d.Labels) }
	required := m.RequiredLabels()
	if m.Place.Spread != "" {
		required = append(required, m.Place.Spread)
	}
	for _, n := range f.nodes {
		lacksLabel := func(label string) bool { return n.Labels[label] == "" }
		if !selectsNode(m, n) || slices.ContainsFunc(required, lacksLabel) {
			continue
		}
		if len(m.Place.WhereDisk) == 0 || slices.ContainsFunc(n.Disks, diskMatches) {
			return false
		}
	}
	return true
}

// An Obstacle is the reason why a change to a module could never take effect.
type Obstacle struct {
	Module string
	Field  string // the module's field at fault, or "" if the module cannot be removed
	Reason string
}

// Obstacles compares the planner's input before and after a change, and returns the reasons why the
// planner would refuse to carry out the changes to modules.
func Obstacles(before, after *Input) (all []Obstacle) {
	oldRules, newRules := newFleetRules(before), newFleetRules(after)
	p := &plan{input: before, versions: indexVersions(before.Parent)}
	for i := range after.Modules {
		m := &after.Modules[i]
		old := oldRules.modules[m.Name]
		for _, name := range m.After {
			if oldRules.modules[name] != nil && newRules.modules[name] == nil {
				all = append(all, Obstacle{Module: name, Reason: m.Name + " depends on it; remove that module first"})
			}
		}
		if old != nil && old.Version == m.Version {
			continue
		}
		if reason := cmp.Or(secondOverlayReason(m, after.Modules), p.overlayConflict(m)); reason != "" {
			all = append(all, Obstacle{m.Name, "overlay", reason})
		} else if reason := p.validateModule(m); reason != "" {
			all = append(all, Obstacle{m.Name, fieldAtFault(p.newestVersion(m.Name), m), reason})
		}
		if cycle := module.FindCycle(m, after.Modules); cycle != nil {
			reason := "dependency cycle: " + strings.Join(cycle, " after ") +
				"; none of these modules could start, so remove one of the dependencies"
			all = append(all, Obstacle{m.Name, "after", reason})
		}
		for _, id := range m.Place.Pinned {
			// Check only the nodes that this version newly pins. Otherwise a pinned node that has since left the
			// fleet would block every update of the module.
			if newRules.nodes[id] == nil && (old == nil || !slices.Contains(old.Place.Pinned, id)) {
				reason := "no node in the fleet has the ID " + id + "; list the IDs with muster machine ls"
				all = append(all, Obstacle{m.Name, "place.pinned", reason})
			}
		}
	}
	return all
}

// fieldAtFault returns the name of the field to blame after validateModule has refused the module
// version m. placedVersion is the module's newest version in the blueprint, or nil.
func fieldAtFault(placedVersion, m *module.Module) string {
	samePlace := placedVersion != nil && describePlacement(placedVersion) == describePlacement(m)
	switch {
	case samePlace && placedVersion.Ports.String() != m.Ports.String():
		return "ports"
	case placedVersion.Guest() != nil || m.Guest() != nil:
		return "resources"
	}
	return "place"
}

// DescribeReturn returns a sentence that says whether a removed module finds its data if it is
// deployed again. b is the target blueprint, or nil.
func DescribeReturn(b *api.Blueprint, name string) string {
	if b == nil {
		b = new(api.Blueprint)
	}
	var kept []string // the placements that are retained, or not removed yet
	for i := range b.Nodes {
		n := &b.Nodes[i]
		for at := range n.Placements {
			pl := &n.Placements[at]
			isRetained := pl.Retained && pl.State != api.PlacementLost
			if pl.Module == name && (isRetained || !pl.HasEnded()) {
				kept = append(kept, pl.Name+" on "+cmp.Or(n.Hostname, n.ID))
			}
		}
	}
	if len(kept) == 0 {
		return "module " + name + " starts empty: it has no earlier placements to return to"
	}
	const maxNames = 5
	slices.Sort(kept)
	if n := len(kept); n > maxNames {
		kept = append(kept[:maxNames], "and "+api.Count(n-maxNames, "other placement"))
	}
	return "module " + name + " returns to its data: " + strings.Join(kept, ", ")
}
