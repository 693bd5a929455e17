package planner

import (
	"cmp"
	"time"
)

// addressDamping is the minimum time between two changes of a node's address, in
// multiples of the fleet's minimum healthy time. Each change can restart the node's
// peers, and an agent can report any number of them.
const addressDamping = 4

// updateAddresses gives each node its current address and hostname. A node whose new
// address is still another node's in the blueprint waits; the others are unaffected.
func (p *plan) updateAddresses() {
	interval := addressDamping * time.Duration(p.in.Budget.MinHealthySeconds) * time.Second
	var changing []*node
	holders := map[string]*node{} // nodes that keep an address that is no longer theirs
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.in != nil && n.in.Address == n.now.Address && n.in.Hostname == n.now.Hostname {
			continue
		}
		switch due := n.now.AddressAt.Add(interval); {
		case n.keepsPlacements() && !n.added:
			holders[n.now.Address] = n
		case !n.isGone() && !n.now.AddressAt.IsZero() && due.Sub(p.in.CreatedAt) <= interval && !p.hasPassed(due):
			holders[n.now.Address] = n
			p.reportNote(subject{node: n.now.ID}, "node %s keeps address %s for now: it last changed less than %v ago", n.title(), cmp.Or(n.now.Address, "(none)"), interval)
		default:
			changing = append(changing, n)
		}
	}
	delete(holders, "")
	for blocked := len(holders) > 0; blocked; {
		blocked = false
		for i, n := range changing {
			if n == nil || holders[n.in.Address] == nil || holders[n.in.Address].isGone() {
				continue
			}
			p.reportWait(subject{node: n.now.ID}, "node %s does not get address %s yet: %s still has it in the blueprint", n.title(), n.in.Address, holders[n.in.Address].title())
			if changing[i], blocked = nil, true; n.now.Address != "" {
				holders[n.now.Address] = n
			}
		}
	}
	for _, n := range changing {
		if n != nil {
			p.setAddress(n, interval > 0)
		}
	}
}

func (p *plan) setAddress(n *node, damp bool) {
	if damp && n.now.Address != "" {
		n.now.AddressAt = p.in.CreatedAt
	}
	if n.now.Hostname, n.now.Address, n.changed = n.in.Hostname, n.in.Address, true; !n.added {
		p.reportDone(subject{node: n.now.ID}, "node %s now has address %s", n.title(), cmp.Or(n.in.Address, "(none)"))
	}
}
