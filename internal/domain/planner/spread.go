package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// The planner never moves a replica only to improve its module's spread over racks or nodes, because
// a move is a disruption. It reports the uneven spread, and an operator asks for the move.

// spreadOptions describes what a module's replicas could be spread over.
type spreadOptions struct {
	values []string // the values of the spread label on the nodes that the module selects, sorted
	nodes  int      // the number of those nodes
}

// reportLostSpread reports each module whose replicas could be spread more evenly over the fleet's
// nodes, or over the values of the module's spread label, such as racks.
func (p *plan) reportLostSpread() {
	cache := map[string]*spreadOptions{}
	for _, mod := range p.order {
		if m := mod.desired; m != nil && m.Place.Spread != "" && m.Place.Replicas > 1 {
			if staying := p.settledReplicas(mod); len(staying) == m.Place.Replicas {
				p.checkSpread(mod, staying, cache)
			}
		}
	}
}

// settledReplicas returns the replicas of a module, or nil while one of them is being moved or removed.
func (p *plan) settledReplicas(mod *moduleState) []placementRef {
	all := make([]placementRef, 0, len(mod.placements))
	for _, r := range mod.placements {
		switch n, pl := p.resolve(r); {
		case pl.Gone():
		case n.input == nil, pl.HasEnded(), pl.State == api.PlacementMoving, p.departureReason(n, pl, mod.desired) != noDeparture:
			return nil
		default:
			all = append(all, r)
		}
	}
	return all
}

// spreadOptionsOf returns what the replicas of m could be spread over. Modules that select the same
// nodes share one entry of cache.
func (p *plan) spreadOptionsOf(m *module.Module, cache map[string]*spreadOptions) *spreadOptions {
	cacheKey := fmt.Sprint(m.Place.Spread, m.Place.Where.IsText(), m.Place.Where, m.Place.ControlPlane)
	if options := cache[cacheKey]; options != nil {
		return options
	}
	options, values := new(spreadOptions), map[string]bool{}
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.input == nil || n.hasLeftFleet() || n.input.Policy == api.PolicyGracefulRemove {
			continue
		}
		if m.Place.ControlPlane && !n.input.KeyHolder {
			continue
		}
		if value := n.spreadGroup(m.Place.Spread); value != "" && n.input.matches(m.Place.Where) {
			values[value] = true
			options.nodes++
		}
	}
	options.values = sortedKeys(values)
	cache[cacheKey] = options
	return options
}

// checkSpread reports a module if one value of its spread label has at least two replicas more than
// another, or if replicas share a node although there are unused nodes. It names the replica to
// move, if a move would help.
func (p *plan) checkSpread(mod *moduleState, staying []placementRef, cache map[string]*spreadOptions) {
	label := mod.desired.Place.Spread
	valueOf := func(r placementRef) string { return p.nodes[r.node].spreadGroup(label) }
	inGroup := map[string]int{}
	for _, r := range staying {
		inGroup[valueOf(r)]++
	}
	if len(inGroup) == len(staying) {
		return
	}
	onNode, usedNodes := make([]int, len(p.nodes)), 0
	for _, r := range staying {
		onNode[r.node]++
		if onNode[r.node] == 1 {
			usedNodes++
		}
	}
	// mostBy returns the replica for which the function primary counts the most replicas in the same
	// place. Ties are broken by the function secondary, and then by the highest placement number.
	mostBy := func(primary, secondary func(placementRef) int) placementRef {
		return slices.MaxFunc(staying, func(a, b placementRef) int {
			_, first := p.resolve(a)
			_, second := p.resolve(b)
			return cmp.Or(primary(a)-primary(b), secondary(a)-secondary(b), first.Number-second.Number)
		})
	}
	byGroup := func(r placementRef) int { return inGroup[valueOf(r)] }
	byNode := func(r placementRef) int { return onNode[r.node] }
	options := p.spreadOptionsOf(mod.desired, cache)
	if len(options.values) == 0 {
		return
	}

	// Finding the most crowded replica is costly, so do it only after the counts have shown that the
	// spread is uneven.
	var crowded placementRef
	var text string
	emptiest := slices.MinFunc(options.values, func(a, b string) int { return inGroup[a] - inGroup[b] })
	if most := slices.Max(slices.Collect(maps.Values(inGroup))); inGroup[emptiest] < most-1 {
		crowded = mostBy(byGroup, byNode)
		text = fmt.Sprintf("%d replicas have %s=%s, and %d have %[2]s=%[5]s",
			most, label, valueOf(crowded), inGroup[emptiest], emptiest)
	} else if usedNodes < min(len(staying), options.nodes) {
		crowded = mostBy(byNode, byGroup)
		text = fmt.Sprintf("%d replicas share %s", byNode(crowded), p.nodes[crowded.node].title())
	} else {
		return
	}

	hasUnused := slices.ContainsFunc(options.values, func(v string) bool { return inGroup[v] == 0 })
	n, pl := p.resolve(crowded)
	others := slices.DeleteFunc(slices.Clone(staying), func(r placementRef) bool { return r == crowded })
	// Advise a move only if the planner, placing that replica anew, would pick a less crowded node.
	if p.newChooser(mod, mod.desired, others, true, nil).improvesOn(n, byNode(crowded)-1) {
		p.reportAdvice(n.subjectOf(pl), api.AttentionSpreadLost, remedy{"move one replica within the disruption budget", "module move " + pl.Name},
			lostSpreadRepairable, mod.name, text)
	} else if hasUnused { // if every group has a replica, the groups may just differ in size
		r := remedy{"look for a node there that is drained, faulty or full", "machine ls"}
		p.reportAdvice(subject{module: mod.name}, api.AttentionSpreadLost, r, lostSpreadLacksNode, mod.name, text)
	}
}

// improvesOn reports whether the chooser's best node is a less crowded place for a replica than node
// n. staying is the number of other replicas on n.
func (c *chooser) improvesOn(n *node, staying int) bool {
	if len(c.groups) == 0 {
		return false
	}
	best := c.groups[0]
	return cmp.Or(cmp.Compare(best.staying, c.groupOf(n).staying), cmp.Compare(best.nodes[0].staying, staying)) < 0
}

// spreadGroup returns the node's value of a label over which replicas are spread, such as its rack.
// A pass asks each node for the same label several times, and in a large fleet each lookup in the
// node's labels misses the CPU's cache. So the node remembers the last answer.
func (n *node) spreadGroup(label string) string {
	if n.spreadLabel != label {
		n.spreadLabel, n.spreadValue = label, n.input.Labels[label]
	}
	return n.spreadValue
}
