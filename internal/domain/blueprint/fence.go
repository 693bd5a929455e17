package blueprint

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/api/module"
)

// MayRun reports whether a placement is declared as running, or was and has not been read back
// as stopped.
func MayRun(p *api.BlueprintPlacement) bool { return p.Declared() || p.StopPending() }

// IsExclusive reports whether a placement must not run twice, given its own version of its module and
// the desired one. Either may be nil. Both count, so that a new version cannot end a wait.
func IsExclusive(own, desired *module.Module) bool { return own.IsExclusive() || desired.IsExclusive() }

// isExclusiveIn is IsExclusive for a placement of b.
func isExclusiveIn(b *api.Blueprint, p *api.BlueprintPlacement) bool {
	var desired *module.Module
	for i := range b.Rollouts {
		switch r := &b.Rollouts[i]; {
		case r.Module != p.Module:
		case r.State == api.RolloutRolledBack:
			desired = findVersion(b, p.Module, r.From.Version)
		default:
			desired = findVersion(b, p.Module, r.To.Version)
		}
	}
	return IsExclusive(VersionIn(b, p), desired)
}

// RunningExclusive returns the name of a placement on the node that must not run twice and
// is not confirmed to have stopped, or "".
func RunningExclusive(b *api.Blueprint, nodeID string) string {
	n := FindNode(b, nodeID)
	for at := 0; n != nil && at < len(n.Placements); at++ {
		if p := &n.Placements[at]; MayRun(p) && isExclusiveIn(b, p) {
			return p.Name
		}
	}
	return ""
}

// A limit is the number of copies of an exclusive module, or of each of its guests, that may run.
type limit struct {
	copies    int
	handsOver bool // a replacement may run beside its source
}

func limitOf(m *module.Module) (l limit, exclusive bool) {
	if l = (limit{m.Copies(), m.StartsFirst()}); m.Guest() != nil {
		l.copies = 1
	}
	return l, m.IsExclusive()
}

// exclusiveModules returns the limit of each module of b whose desired version is exclusive. In
// the blueprint that rolls a module back, either version may have been the desired one.
func exclusiveModules(b *api.Blueprint) map[string]limit {
	rollouts := map[string]*api.Rollout{}
	for i := range b.Rollouts {
		rollouts[b.Rollouts[i].Module] = &b.Rollouts[i]
	}
	limits, free := map[string]limit{}, map[string]bool{}
	for i := range b.Modules {
		m, r := &b.Modules[i], rollouts[b.Modules[i].Name]
		if r != nil && m.Version != r.To.Version && (r.State != api.RolloutRolledBack || m.Version != r.From.Version) {
			continue
		}
		l, exclusive := limitOf(m)
		limits[m.Name] = limit{max(l.copies, limits[m.Name].copies), l.handsOver || limits[m.Name].handsOver}
		free[m.Name] = free[m.Name] || !exclusive
	}
	for name := range free {
		if free[name] {
			delete(limits, name)
		}
	}
	return limits
}

// A Start is an exclusive placement that a blueprint declares as running, and its parent does not.
type Start struct {
	Node      *api.BlueprintNode
	Placement *api.BlueprintPlacement
	// Beside names a copy that makes the start one too many, or is "".
	Beside string
}

// ExclusiveStarts returns the exclusive placements that b starts. parent may be nil. It repeats
// the planner's rule on the two blueprints alone, so that it holds whoever has produced b.
func ExclusiveStarts(parent, b *api.Blueprint) []Start {
	return findStarts(parent, b, exclusiveModules(b))
}

func findStarts(parent, b *api.Blueprint, limits map[string]limit) (starts []Start) {
	if len(limits) == 0 {
		return nil
	}
	before := map[string]*api.BlueprintPlacement{}
	eachPlacementOf(parent, limits, func(_ *api.BlueprintNode, p *api.BlueprintPlacement) { before[p.ID] = p })
	type group struct{ module, guest string }
	running, isRunning := map[group][]Start{}, map[string]bool{}
	eachPlacementOf(b, limits, func(n *api.BlueprintNode, p *api.BlueprintPlacement) {
		was, g := before[p.ID], group{p.Module, p.Guest}
		if p.Declared() || MayRun(p) && was != nil && MayRun(was) {
			running[g], isRunning[p.ID] = append(running[g], Start{Node: n, Placement: p}), true
		}
		if p.Declared() && (was == nil || !was.Declared()) {
			starts = append(starts, Start{Node: n, Placement: p})
		}
	})
	for i := range starts {
		p := starts[i].Placement
		l, all := limits[p.Module], running[group{p.Module, p.Guest}]
		if len(all) <= l.copies || l.handsOver && isRunning[p.Replaces] {
			continue
		}
		copies := 0
		for _, other := range all {
			if l.handsOver && isRunning[other.Placement.Replaces] {
				continue
			}
			if copies++; other.Placement != p && (starts[i].Beside == "" || !other.Placement.Declared()) {
				starts[i].Beside = fmt.Sprintf("%s on %s", other.Placement.Name, api.NodeTitle(other.Node.ID, other.Node.Hostname, ""))
			}
		}
		if copies <= l.copies {
			starts[i].Beside = ""
		}
	}
	return starts
}

// eachPlacementOf visits the placements of the given modules in b, which may be nil.
func eachPlacementOf(b *api.Blueprint, modules map[string]limit, visit func(*api.BlueprintNode, *api.BlueprintPlacement)) {
	for i := 0; b != nil && i < len(b.Nodes); i++ {
		for at := range b.Nodes[i].Placements {
			if p := &b.Nodes[i].Placements[at]; modules[p.Module].copies > 0 {
				visit(&b.Nodes[i], p)
			}
		}
	}
}

// ExclusivePlacements returns the placements of a node of b whose modules are exclusive, in any state.
func ExclusivePlacements(b *api.Blueprint, n *api.BlueprintNode) (all []*api.BlueprintPlacement) {
	limits := exclusiveModules(b)
	for at := range n.Placements {
		if p := &n.Placements[at]; limits[p.Module].copies > 0 {
			all = append(all, p)
		}
	}
	return all
}
