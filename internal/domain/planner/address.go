package planner

import (
	"cmp"
	"time"
)

// addressDamping is the minimum time between two changes of a node's address, in multiples of the
// fleet's minimum healthy time. Each change can restart placements on other nodes that use the
// address, and a faulty agent could report a new address at any rate.
const addressDamping = 4

// dampingInterval returns the minimum time between two changes of a node's address or overlay key.
func (p *plan) dampingInterval() time.Duration {
	return addressDamping * time.Duration(p.input.Budget.MinHealthySeconds) * time.Second
}

// isTooSoon reports whether less than dampingInterval has passed since lastChange. If so, it also
// schedules another planning pass for the end of the interval. It returns false if lastChange is in
// the future.
func (p *plan) isTooSoon(lastChange time.Time) bool {
	return !lastChange.After(p.input.CreatedAt) && !p.hasPassed(lastChange.Add(p.dampingInterval()))
}

// updateAddresses gives each node its current address and hostname. A node has to wait if another
// node still has its new address in the blueprint.
func (p *plan) updateAddresses() {
	interval := p.dampingInterval()
	var changing []*node
	holders := map[string]*node{} // by address: the nodes that must keep an old address for now
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.input != nil && n.input.Address == n.planned.Address && n.input.Hostname == n.planned.Hostname {
			continue
		}
		switch {
		case n.mustKeepPlacements() && !n.added:
			holders[n.planned.Address] = n
		case !n.hasLeftFleet() && !n.planned.AddressAt.IsZero() && p.isTooSoon(n.planned.AddressAt):
			holders[n.planned.Address] = n
			p.reportNote(subject{node: n.planned.ID}, addressChangeDamped,
				n.title(), cmp.Or(n.planned.Address, "(none)"), interval)
		default:
			changing = append(changing, n)
		}
	}
	delete(holders, "")

	// A node that has to wait keeps its old address, which can block another node in turn. So repeat
	// until no further node is blocked. Blocked nodes become nil in changing.
	for blocked := len(holders) > 0; blocked; {
		blocked = false
		for i, n := range changing {
			if n == nil {
				continue
			}
			holder := holders[n.input.Address]
			if holder == nil || holder.hasLeftFleet() {
				continue
			}
			p.reportWait(subject{node: n.planned.ID}, addressStillTaken, n.title(), n.input.Address, holder.title())
			changing[i] = nil
			blocked = true
			if n.planned.Address != "" {
				holders[n.planned.Address] = n
			}
		}
	}
	for _, n := range changing {
		if n != nil {
			p.setAddress(n, interval > 0)
		}
	}
}

// setAddress copies the node's address and hostname from the input to the blueprint. If damp is
// true, it records when an earlier address was replaced, so that the next change has to wait.
func (p *plan) setAddress(n *node, damp bool) {
	if damp && n.planned.Address != "" {
		n.planned.AddressAt = p.input.CreatedAt
	}
	n.planned.Hostname, n.planned.Address = n.input.Hostname, n.input.Address
	n.changed = true
	if !n.added {
		p.reportDone(subject{node: n.planned.ID}, addressChanged, n.title(), cmp.Or(n.input.Address, "(none)"))
	}
}
