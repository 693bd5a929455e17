package planner

import (
	"net/netip"
	"slices"

	"muster.internal/api"
)

// An attachment is a port of a bond or bridge, an address or a lease, which a node must still have after its turn.
type attachment struct {
	name    string // for api.RolloutNode.Difference
	group   string // the bond or bridge, or the subnet
	address string // set if it is an address, which can move to another node
	problem string // describes its loss
}

func attachmentsOf(interfaces []api.NetworkInterface) (all []attachment) {
	for _, i := range interfaces {
		if i.PortOf != "" {
			problem := "the port " + i.Name + " of " + i.PortOf + " is gone or has no carrier"
			all = append(all, attachment{name: "port:" + i.PortOf + "/" + i.Name, group: i.PortOf, problem: problem})
		}
		for _, address := range i.Addresses {
			prefix, _ := netip.ParsePrefix(address) // invalid addresses form one group
			problem := i.Name + " has lost the address " + address + " or its carrier"
			all = append(all, attachment{name: "address:" + address, group: prefix.Masked().String(), address: address, problem: problem})
		}
		for _, subnet := range i.Leases {
			problem := i.Name + " has lost its lease in " + subnet + " or its carrier"
			all = append(all, attachment{name: "lease:" + subnet, group: subnet, problem: problem})
		}
	}
	return all
}

// lostAttachments returns what node n had before its turn and lacks now. An attachment is not lost if another
// has replaced it in its group, as when a NIC gets a new name or the node boots from its other NIC. Neither is
// an address that has moved to another node, as a virtual address does during a reboot.
func (p *plan) lostAttachments(n *node) (lost []attachment) {
	s := n.input.Boot.Services
	if len(s.Now.Interfaces) == 0 {
		return nil // the node has gone back to an agent that reports none
	}
	before, now := attachmentsOf(s.Before.Interfaces), attachmentsOf(s.Now.Interfaces)
	exists := map[string]bool{}
	shortfall := map[string]int{} // by group
	for _, a := range now {
		exists[a.name] = true
		shortfall[a.group]--
	}
	for _, a := range before {
		if exists[a.name] {
			shortfall[a.group]++
		} else if !p.isOnAnotherNode(a.address, n) {
			shortfall[a.group]++
			lost = append(lost, a)
		}
	}
	return slices.DeleteFunc(lost, func(a attachment) bool { return shortfall[a.group] <= 0 })
}

// isOnAnotherNode reports whether a connected node other than n has reported the address, which may be "".
func (p *plan) isOnAnotherNode(address string, n *node) bool {
	if address == "" {
		return false
	}
	hasAddress := func(i api.NetworkInterface) bool { return slices.Contains(i.Addresses, address) }
	for i := range p.nodes {
		other := &p.nodes[i]
		if other != n && other.isReachable() && slices.ContainsFunc(other.input.Boot.Services.Interfaces, hasAddress) {
			return true
		}
	}
	return false
}
