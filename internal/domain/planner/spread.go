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

// reportLostSpread reports each module whose replicas are more crowded than the fleet requires.
func (p *plan) reportLostSpread() {
	cache := map[string]*spreadOptions{}
	for _, k := range p.order {
		if m := k.desired; m != nil && m.Place.Spread != "" && m.Place.Replicas > 1 {
			if staying := p.settledReplicas(k); len(staying) == m.Place.Replicas {
				p.checkSpread(k, staying, cache)
			}
		}
	}
}

// settledReplicas returns the replicas of a module, or nil while one of them is being moved or removed.
func (p *plan) settledReplicas(k *moduleState) []ref {
	all := make([]ref, 0, len(k.all))
	for _, r := range k.all {
		switch n, pl := p.at(r); {
		case pl.Gone():
		case n.in == nil, pl.HasEnded(), pl.State == api.PlacementMoving, p.departureReason(n, pl, k.desired) != noDeparture:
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
	cacheKey := fmt.Sprint(m.Place.Spread, m.Place.Where, m.Place.ControlPlane)
	if options := cache[cacheKey]; options != nil {
		return options
	}
	options, values := new(spreadOptions), map[string]bool{}
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.in == nil || n.isGone() || n.in.Policy == api.PolicyGracefulRemove {
			continue
		}
		if m.Place.ControlPlane && !n.in.KeyHolder {
			continue
		}
		if value := n.in.Labels[m.Place.Spread]; value != "" && module.Selects(m.Place.Where, n.in.Labels) {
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
func (p *plan) checkSpread(k *moduleState, staying []ref, cache map[string]*spreadOptions) {
	label := k.desired.Place.Spread
	valueOf := func(r ref) string { return p.nodes[r.node].in.Labels[label] }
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
	// mostBy returns the replica that is most crowded by primary, then by secondary, and then has the
	// highest number.
	mostBy := func(primary, secondary func(ref) int) ref {
		return slices.MaxFunc(staying, func(a, b ref) int {
			_, first := p.at(a)
			_, second := p.at(b)
			return cmp.Or(primary(a)-primary(b), secondary(a)-secondary(b), first.Number-second.Number)
		})
	}
	byGroup := func(r ref) int { return inGroup[valueOf(r)] }
	byNode := func(r ref) int { return onNode[r.node] }
	options := p.spreadOptionsOf(k.desired, cache)
	if len(options.values) == 0 {
		return
	}

	// Finding the most crowded replica is costly, so the counts alone decide whether the spread is lost.
	var crowded ref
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
	n, pl := p.at(crowded)
	others := slices.DeleteFunc(slices.Clone(staying), func(r ref) bool { return r == crowded })
	if p.newChooser(k, k.desired, others, true, nil).improvesOn(n, byNode(crowded)-1) {
		p.reportAdvice(n.subjectOf(pl), api.AttentionSpreadLost, "module move "+pl.Name,
			"%s has lost its spread: %s; to move one within the disruption budget", k.name, text)
	} else if hasUnused { // if every group has a replica, the groups may just differ in size
		p.reportAdvice(subject{module: k.name}, api.AttentionSpreadLost, "machine ls",
			"%s has lost its spread: %s, where no node can take one now; to find one that is drained, faulty or full", k.name, text)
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
