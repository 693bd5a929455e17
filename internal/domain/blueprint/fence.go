package blueprint

import (
	"muster.internal/api"
	"muster.internal/api/module"
)

// MayRun reports whether a placement may be running: it is declared as running, or its agent has not
// yet confirmed that it has stopped.
func MayRun(p *api.BlueprintPlacement) bool { return p.Declared() || p.StopPending() }

// IsExclusive reports whether a placement must never run on two machines at once. The arguments are the
// module version that the placement runs, and the module's desired version; either may be nil. It is
// enough that one of them is exclusive. Otherwise, adding a non-exclusive version would let a replacement
// start while the copy on an unreachable node may still be running.
func IsExclusive(own, desired *module.Module) bool { return own.IsExclusive() || desired.IsExclusive() }

// isExclusiveIn reports whether p, a placement of b, must not run twice. It takes the desired
// version from the module's rollout in b.
func isExclusiveIn(b *api.Blueprint, p *api.BlueprintPlacement) bool {
	return IsExclusive(VersionIn(b, p), desiredIn(b, p))
}

// desiredIn returns the version to which the rollout in b takes the module of p, or nil.
func desiredIn(b *api.Blueprint, p *api.BlueprintPlacement) *module.Module {
	r := rolloutOf(b, p.Module)
	if r.State == api.RolloutRolledBack {
		return findVersion(b, p.Module, r.From.Version)
	}
	return findVersion(b, p.Module, r.To.Version)
}

// rolloutOf returns the rollout of the named module's version in b, or the zero value.
func rolloutOf(b *api.Blueprint, name string) api.Rollout {
	for i := range b.Rollouts {
		if r := &b.Rollouts[i]; r.Module == name && r.Kind != api.RolloutInputs {
			return *r
		}
	}
	return api.Rollout{}
}

// RunningExclusive returns the name of a placement on the node that must not run twice and
// is not confirmed to have stopped, or "".
func RunningExclusive(b *api.Blueprint, nodeID string) string {
	n := FindNode(b, nodeID)
	if n == nil {
		return ""
	}
	for at := range n.Placements {
		if p := &n.Placements[at]; MayRun(p) && isExclusiveIn(b, p) {
			return p.Name
		}
	}
	return ""
}

// A copyLimit is how many placements of an exclusive module may run at once. For a module of virtual
// machines, the limit applies to each virtual machine separately.
type copyLimit struct {
	copies    int
	handsOver bool // a replacement may run beside the placement that it replaces, and the two count as one
}

// limitOf returns the limit of module version m. The limit applies only if the second result is true.
func limitOf(m *module.Module) (limit copyLimit, exclusive bool) {
	limit = copyLimit{copies: m.Copies(), handsOver: m.StartsFirst()}
	if m.Guest() != nil {
		limit.copies = 1
	}
	return limit, m.IsExclusive()
}

// exclusiveModules returns the limit of each module of b whose desired version is exclusive, by
// name. If the module's rollout has just been rolled back, either of the rollout's versions may have
// been the desired one when b was planned. The more permissive version then applies.
func exclusiveModules(b *api.Blueprint) map[string]copyLimit {
	rollouts := map[string]*api.Rollout{}
	for i := range b.Rollouts {
		if r := &b.Rollouts[i]; r.Kind != api.RolloutInputs {
			rollouts[r.Module] = r
		}
	}
	limits := map[string]copyLimit{}
	unlimited := map[string]bool{}
	for i := range b.Modules {
		m := &b.Modules[i]
		if r := rollouts[m.Name]; r != nil {
			isRollbackTarget := r.State == api.RolloutRolledBack && m.Version == r.From.Version
			if m.Version != r.To.Version && !isRollbackTarget {
				continue
			}
		}
		limit, exclusive := limitOf(m)
		other := limits[m.Name]
		limits[m.Name] = copyLimit{max(limit.copies, other.copies), limit.handsOver || other.handsOver}
		if !exclusive {
			unlimited[m.Name] = true
		}
	}
	for name := range unlimited {
		delete(limits, name)
	}
	return limits
}

// A Start is an exclusive placement that a blueprint declares as running, and that the previous blueprint
// (its parent) does not.
type Start struct {
	Node      *api.BlueprintNode
	Placement *api.BlueprintPlacement
	// Beside names another copy that may be running, if this start exceeds the module's limit of copies.
	// It is "" if the start is allowed.
	Beside string
}

// ExclusiveStarts returns the placements that must not run twice and that b starts, compared with the
// previous blueprint parent, which may be nil. The planner makes a similar check. This one uses only the
// two blueprints, so it also works for a blueprint that the planner did not produce.
func ExclusiveStarts(parent, b *api.Blueprint) []Start {
	return findStarts(parent, b, exclusiveModules(b))
}

// findStarts returns the placements that b declares as running and parent does not. It considers only the
// modules that have an entry in limits, and sets Start.Beside on each start that exceeds its module's limit.
func findStarts(parent, b *api.Blueprint, limits map[string]copyLimit) (starts []Start) {
	if len(limits) == 0 {
		return nil
	}
	before := map[string]*api.BlueprintPlacement{}
	eachPlacementOf(parent, limits, func(_ *api.BlueprintNode, p *api.BlueprintPlacement) { before[p.ID] = p })

	// Collect the starts, and every copy that may be running. Each guest is counted separately.
	type group struct{ module, guest string }
	running, isRunning := map[group][]Start{}, map[string]bool{}
	eachPlacementOf(b, limits, func(n *api.BlueprintNode, p *api.BlueprintPlacement) {
		was := before[p.ID]
		mayStillRun := MayRun(p) && was != nil && MayRun(was)
		if p.Declared() || mayStillRun {
			g := group{p.Module, p.Guest}
			running[g] = append(running[g], Start{Node: n, Placement: p})
			isRunning[p.ID] = true
		}
		if p.Declared() && (was == nil || !was.Declared()) {
			starts = append(starts, Start{Node: n, Placement: p})
		}
	})

	// For each start, count the copies that may run at the same time. If the module starts a replacement
	// before it stops the old placement, the two count as one copy.
	for i := range starts {
		p := starts[i].Placement
		limit, others := limits[p.Module], running[group{p.Module, p.Guest}]
		if len(others) <= limit.copies || limit.handsOver && isRunning[p.Replaces] {
			continue
		}
		copies := 0
		for _, other := range others {
			if limit.handsOver && isRunning[other.Placement.Replaces] {
				continue
			}
			copies++
			// Prefer to name a copy that has been told to stop, because the start should have waited for it.
			if other.Placement != p && (starts[i].Beside == "" || !other.Placement.Declared()) {
				nodeName := api.NodeTitle(other.Node.ID, other.Node.Hostname, "")
				starts[i].Beside = other.Placement.Name + " on " + nodeName
			}
		}
		if copies <= limit.copies {
			starts[i].Beside = ""
		}
	}
	return starts
}

// eachPlacementOf visits the placements of the given modules in b, which may be nil.
func eachPlacementOf(b *api.Blueprint, modules map[string]copyLimit, visit func(*api.BlueprintNode, *api.BlueprintPlacement)) {
	if b == nil {
		return
	}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			if p := &b.Nodes[i].Placements[at]; modules[p.Module].copies > 0 {
				visit(&b.Nodes[i], p)
			}
		}
	}
}

// ExclusivePlacements returns the placements of n, a node of b, that must not run twice. It includes
// those that are stopped or have ended.
func ExclusivePlacements(b *api.Blueprint, n *api.BlueprintNode) (all []*api.BlueprintPlacement) {
	limits := exclusiveModules(b)
	for at := range n.Placements {
		if p := &n.Placements[at]; limits[p.Module].copies > 0 {
			all = append(all, p)
		}
	}
	return all
}
