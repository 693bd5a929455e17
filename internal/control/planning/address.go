package planning

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// A nodeAddress says which address a node has.
type nodeAddress struct {
	Addr     string // the address at which other nodes can reach the node; empty if unknown
	Disputed string // why the address that the agent reported was rejected, or empty if it was not
	Assigned string // see planner.Node.AssignedAddress
}

// ResolveAddresses returns the address of each node, in the order of nodes. It alone decides which address a
// node has; other readers take the result from the target blueprint. The address is the node's reserved address,
// else the address that its agent reports, else the source address of its connection. The argument target is the
// target blueprint, and may be nil. sources is the result of api.AddressSources.
//
// A reserved address counts only until the agent reports that the node lacks it. Beside another DHCP server, it
// counts only if the node is known to have it. The node's address in the same network is preferred in its place.
//
// A reported address is rejected if it is reserved for another node, or if another node has
// connected from it, unless that node lacks it. If several nodes report the same address and none has
// connected from it, the node that has the address in the target blueprint keeps it, and no other node
// gets it. A source address that several nodes share, as they do behind NAT, is assigned to none of them.
func ResolveAddresses(nodes []FleetNode, target *api.Blueprint, sources map[string]api.AddressSource) []nodeAddress {
	a := addressResolver{
		nodes:     nodes,
		reserved:  map[string]int{},
		target:    target,
		sources:   sources,
		bySource:  map[string][]int{},
		reports:   make([]string, len(nodes)),
		reporters: make(map[string]int, len(nodes)),
	}
	for i := range nodes {
		if nodes[i].State != api.NodeDecommissioned {
			a.indexNode(i)
		}
	}
	all := make([]nodeAddress, len(nodes))
	for i := range nodes {
		if nodes[i].State != api.NodeDecommissioned {
			all[i] = a.resolve(i)
			all[i].Assigned = a.assignedAddress(&nodes[i], all[i].Addr)
		}
	}
	return all
}

// An addressResolver indexes the nodes by IP address. A node is given by its index in nodes.
type addressResolver struct {
	nodes     []FleetNode
	target    *api.Blueprint
	sources   map[string]api.AddressSource
	reserved  map[string]int   // the node for which the address is reserved
	bySource  map[string][]int // the nodes that have connected from the address
	reports   []string         // the address that each node's agent reports
	reporters map[string]int   // how many agents report the address
}

// hasInTarget reports whether the target blueprint gives the address to node i.
func (a *addressResolver) hasInTarget(i int, address string) bool {
	n := blueprint.FindNode(a.target, a.nodes[i].ID)
	return n != nil && n.Address == address
}

// usesReservation reports whether the node counts as having an address that is reserved for one of its NICs.
func (a *addressResolver) usesReservation(n *FleetNode, reserved string) bool {
	if n.Profile.Lacks(reserved) {
		return false
	}
	if a.sources[n.BootNetwork] == api.FromSiteDHCP {
		return n.Profile.Lists(reserved) || routableAddress(n.SourceAddress) == reserved
	}
	return true
}

// loopbackAddress returns the node's reserved address if that is a loopback address, as in "muster dev", or else "".
func (n *FleetNode) loopbackAddress() string {
	if strings.HasPrefix(n.ReservedAddress, "127.") {
		return n.ReservedAddress
	}
	return ""
}

// assignedAddress returns the address that booters give the node at its next boot, or "" if they give it none.
// current is the address that it has now.
func (a *addressResolver) assignedAddress(n *FleetNode, current string) string {
	if !n.IsNetbooted || a.sources[n.BootNetwork] != api.FromBooters {
		return ""
	}
	if slices.Contains(n.OtherReserved, current) {
		return routableAddress(current)
	}
	return routableAddress(n.ReservedAddress)
}

// reportedAddress returns the routable address that the node's agent reported, or "". That is the address of
// its default route, unless only another of its addresses is in the network of its reserved address.
func reportedAddress(n *FleetNode) string {
	if n.Profile == nil {
		return ""
	}
	primary := routableAddress(n.Profile.Facts["address"])
	if n.ReservedAddress == "" || !n.Profile.Lacks(n.ReservedAddress) {
		return primary
	}
	reserved, _ := netip.ParseAddr(n.ReservedAddress) // it was validated when it was reserved
	inBootNetwork := ""
	for _, text := range n.Profile.Addresses {
		prefix, _ := netip.ParsePrefix(text) // an invalid prefix contains nothing
		if !prefix.Contains(reserved) {
			continue
		}
		address := routableAddress(prefix.Addr().String())
		if address == primary {
			return primary
		}
		inBootNetwork = cmp.Or(inBootNetwork, address)
	}
	return cmp.Or(inBootNetwork, primary)
}

// indexNode adds the reserved, source and reported addresses of node i to the indexes.
func (a *addressResolver) indexNode(i int) {
	n := &a.nodes[i]
	if r := routableAddress(n.ReservedAddress); r != "" && a.usesReservation(n, r) {
		a.reserved[r] = i
	}
	for _, r := range n.OtherReserved {
		if a.usesReservation(n, r) {
			a.reserved[r] = i
		}
	}
	if source := routableAddress(n.SourceAddress); source != "" {
		a.bySource[source] = append(a.bySource[source], i)
	}
	a.reports[i] = reportedAddress(n)
	a.reporters[a.reports[i]]++
}

// isReservedFor reports whether the address is reserved for node i, which may have it.
func (a *addressResolver) isReservedFor(i int, address string) bool {
	owner, taken := a.reserved[address]
	return taken && owner == i
}

// resolve returns the address of node i, by the rules of ResolveAddresses.
func (a *addressResolver) resolve(i int) nodeAddress {
	n := &a.nodes[i]
	reported := a.reports[i]

	// A node with several boot NICs has a reserved address for each. It uses the address of the NIC
	// that it booted from, unless a network resource keeps the former address on a bond. Only the
	// agent knows which applies, so prefer the reserved address that it reports, and then the one that
	// the node has in the target blueprint.
	if a.isReservedFor(i, reported) {
		return nodeAddress{Addr: reported}
	}
	for _, r := range n.OtherReserved {
		if a.isReservedFor(i, r) && a.hasInTarget(i, r) {
			return nodeAddress{Addr: r}
		}
	}
	if a.isReservedFor(i, n.ReservedAddress) {
		return nodeAddress{Addr: n.ReservedAddress}
	}

	disputed := ""
	if reported != "" {
		reason := a.disputeReason(i, reported)
		if reason == "" {
			return nodeAddress{Addr: reported}
		}
		disputed = fmt.Sprintf("its agent reports address %s, which was rejected: %s", reported, reason)
	}
	source := routableAddress(n.SourceAddress)
	owner, taken := a.reserved[source]
	reservedForOther := taken && owner != i
	passedToOther := n.Profile.Lacks(source) && a.reporters[source] > 0
	if reservedForOther || passedToOther || len(a.bySource[source]) > 1 {
		source = ""
	}
	return nodeAddress{Addr: source, Disputed: disputed}
}

// disputeReason returns why the address reported by node i is rejected, or "" if it is
// accepted.
func (a *addressResolver) disputeReason(i int, reported string) string {
	if owner, taken := a.reserved[reported]; taken && owner != i {
		return fmt.Sprintf("the address is reserved for node %s", a.nodes[owner].ID)
	}
	var from []int
	for _, o := range a.bySource[reported] {
		if !a.nodes[o].Profile.Lacks(reported) {
			from = append(from, o)
		}
	}
	switch {
	case len(from) > 1:
		return "several nodes have connected from that address"
	case len(from) == 1 && from[0] == i:
		return ""
	case len(from) == 1:
		return fmt.Sprintf("node %s connected from that address", a.nodes[from[0]].ID)
	}
	if a.reporters[reported] == 1 || a.hasInTarget(i, reported) {
		return ""
	}
	for o, address := range a.reports {
		if o != i && address == reported {
			return fmt.Sprintf("the agent of node %s reports the same address, and neither report can be verified", a.nodes[o].ID)
		}
	}
	return ""
}

// routableAddress returns the IP address in text, which may also have a port, if it is a global
// unicast address. Otherwise it returns "".
func routableAddress(text string) string {
	if text == "" {
		return ""
	}
	a, err := netip.ParseAddr(text)
	if err != nil {
		p, err := netip.ParseAddrPort(text)
		if err != nil {
			return ""
		}
		a = p.Addr()
	}
	a = a.Unmap().WithZone("")
	if !a.IsGlobalUnicast() {
		return ""
	}
	return a.String()
}
