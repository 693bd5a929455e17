package planning

import (
	"fmt"
	"net/netip"
	"slices"

	"muster.internal/api"
)

// A nodeAddress is the address at which other nodes can reach a node.
type nodeAddress struct {
	Addr     string // empty if unknown
	Disputed string // why the address that the agent reported was rejected, or empty if it was not
}

// ResolveAddresses returns the address of each node, in the order of nodes. That is the node's
// reserved address, else the address that its agent reports, else the source address of its
// connection. The argument target is the target blueprint, and may be nil.
//
// A reported address is rejected if it is reserved for another node, or if another node has
// connected from it. If several nodes report the same address and none has connected from it, the
// node that has the address in the target blueprint keeps it, and no other node gets it. A source
// address that several nodes share, as they do behind NAT, is assigned to none of them.
func ResolveAddresses(nodes []FleetNode, target *api.Blueprint) []nodeAddress {
	a := addressResolver{
		nodes:       nodes,
		reserved:    map[string]int{},
		bySource:    map[string][]int{},
		reported:    map[string][]int{},
		targetOwner: map[string]string{},
	}
	for i := range nodes {
		if nodes[i].State != api.NodeDecommissioned {
			a.indexNode(i)
		}
	}
	if target != nil {
		for i := range target.Nodes {
			a.targetOwner[target.Nodes[i].Address] = target.Nodes[i].ID
		}
	}
	all := make([]nodeAddress, len(nodes))
	for i := range nodes {
		if nodes[i].State != api.NodeDecommissioned {
			all[i] = a.resolve(i)
		}
	}
	return all
}

// An addressResolver indexes the nodes by IP address. A node is given by its index in nodes.
type addressResolver struct {
	nodes       []FleetNode
	reserved    map[string]int    // the node for which the address is reserved
	bySource    map[string][]int  // the nodes that have connected from the address
	reported    map[string][]int  // the nodes whose agents report the address
	targetOwner map[string]string // the ID of the node that has the address in the target blueprint
}

// reportedAddress returns the routable address that the node's agent reported, or "".
func reportedAddress(n *FleetNode) string {
	if n.Profile == nil {
		return ""
	}
	return routableAddress(n.Profile.Facts["address"])
}

// indexNode adds the reserved, source and reported addresses of node i to the indexes.
func (a *addressResolver) indexNode(i int) {
	n := &a.nodes[i]
	if r := routableAddress(n.ReservedAddress); r != "" {
		a.reserved[r] = i
	}
	for _, r := range n.OtherReserved {
		a.reserved[r] = i
	}
	source, reported := routableAddress(n.SourceAddress), reportedAddress(n)
	a.bySource[source] = append(a.bySource[source], i)
	a.reported[reported] = append(a.reported[reported], i)
}

// resolve returns the address of node i, by the rules of ResolveAddresses.
func (a *addressResolver) resolve(i int) nodeAddress {
	n := &a.nodes[i]
	reported := reportedAddress(n)

	// A node with several boot NICs has a reserved address for each. It uses the address of the NIC
	// that it booted from, unless a network resource keeps the former address on a bond. Only the
	// agent knows which applies, so prefer the reserved address that it reports, and then the one that
	// the node has in the target blueprint.
	isReserved := reported == n.ReservedAddress || slices.Contains(n.OtherReserved, reported)
	if reported != "" && isReserved {
		return nodeAddress{Addr: reported}
	}
	for _, r := range n.OtherReserved {
		if a.targetOwner[r] == n.ID {
			return nodeAddress{Addr: r}
		}
	}
	if r := routableAddress(n.ReservedAddress); r != "" {
		return nodeAddress{Addr: r}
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
	if reservedForOther || len(a.bySource[source]) > 1 {
		source = ""
	}
	return nodeAddress{source, disputed}
}

// disputeReason returns why the address reported by node i is rejected, or "" if it is
// accepted.
func (a *addressResolver) disputeReason(i int, reported string) string {
	if owner, taken := a.reserved[reported]; taken && owner != i {
		return fmt.Sprintf("the address is reserved for node %s", a.nodes[owner].ID)
	}
	switch from := a.bySource[reported]; {
	case len(from) > 1:
		return "several nodes have connected from that address"
	case len(from) == 1 && from[0] == i:
		return ""
	case len(from) == 1:
		return fmt.Sprintf("node %s connected from that address", a.nodes[from[0]].ID)
	}
	if len(a.reported[reported]) == 1 || a.targetOwner[reported] == a.nodes[i].ID {
		return ""
	}
	for _, o := range a.reported[reported] {
		if a.nodes[o].ID != a.nodes[i].ID {
			return fmt.Sprintf("the agent of node %s reports the same address, and neither report can be verified", a.nodes[o].ID)
		}
	}
	return ""
}

// routableAddress returns the IP address in text, which may also have a port, if it is a global
// unicast address. Otherwise it returns "".
func routableAddress(text string) string {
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
