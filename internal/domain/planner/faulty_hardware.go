package planner

import (
	"slices"

	"muster.internal/api"
)

// avoidFaulty chooses the nodes that get no new placements because they have a critical hardware
// condition. The fleet's budget limits the number of such nodes, so that an overheated room or a wrong
// health rule cannot block placements everywhere. The nodes with the oldest faults are chosen, so that
// a new fault never makes a node that is already avoided take placements again. A node that takes no
// placements for another reason does not count toward the limit.
func (p *plan) avoidFaulty() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.isUnapproved() || n.hasLeftFleet() {
			continue
		}
		if !n.input.FaultySince.IsZero() && n.input.Policy == api.PolicyInService {
			p.faulty = append(p.faulty, n)
		}
	}
	slices.SortStableFunc(p.faulty, func(a, b *node) int { return a.input.FaultySince.Compare(b.input.FaultySince) })
	for _, n := range p.faulty[:min(len(p.faulty), p.maxFaulty())] {
		n.avoided = true
	}
}

// maxFaulty returns how many faulty nodes may be closed to new placements.
func (p *plan) maxFaulty() int { return p.input.Budget.FaultyAmount().Of(p.fleetSize) }
