package planner

import (
	"slices"

	"muster.internal/api"
)

// avoidFaulty chooses the nodes that get no new placements because of a critical condition. The budget limits
// their number, so that a hot room or a wrong rule cannot close the whole fleet. The oldest faults count, so that
// a new one does not reopen a node. A node that is closed anyway does not use up the limit.
func (p *plan) avoidFaulty() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.in != nil && !n.in.FaultySince.IsZero() && n.in.Policy == api.PolicyInService && !n.isFrozen() && !n.isGone() {
			p.faulty = append(p.faulty, n)
		}
	}
	slices.SortStableFunc(p.faulty, func(a, b *node) int { return a.in.FaultySince.Compare(b.in.FaultySince) })
	for _, n := range p.faulty[:min(len(p.faulty), p.maxFaulty())] {
		n.avoided = true
	}
}

func (p *plan) maxFaulty() int { return p.in.Budget.FaultyAmount().Of(p.fleetSize) }
