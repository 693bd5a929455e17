package planning

import (
	"fmt"
	"net/netip"
	"slices"

	"muster.internal/api"
)

// A nodeAddress is the address at which a node is reachable, or empty if unknown. If
// the address that the agent reported was rejected, disputed gives the reason.
type nodeAddress struct{ Addr, Disputed string }

// ResolveAddresses returns the address of each node: its reserved address, else the
// address its agent reports, else the source address of its connection.
//
// A reported address is rejected if the control plane has evidence that it belongs to
// another node: it is reserved for that node, or that node connected from it. If
// several nodes report an address without such evidence, the node that has it in the
// target blueprint keeps it, and otherwise none gets it. A source address shared by
// several nodes, as behind NAT, is assigned to none of them.
func ResolveAddresses(nodes []FleetNode, target *api.Blueprint) []nodeAddress {
	a := addressResolver{nodes: nodes, reserved: map[string]int{}, bySource: map[string][]int{}, reported: map[string][]int{}, targetOwner: map[string]string{}}
	for i := range nodes {
		if n := &nodes[i]; n.State != api.NodeDecommissioned {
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

type addressResolver struct {
	nodes              []FleetNode
	reserved           map[string]int
	bySource, reported map[string][]int
	targetOwner        map[string]string // address to the ID of the node that has it in the target blueprint
}

// reportedAddress returns the address that the node's agent reported.
func reportedAddress(n *FleetNode) string {
	if n.Profile == nil {
		return ""
	}
	return routableAddress(n.Profile.Facts["address"])
}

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

func (a *addressResolver) resolve(i int) nodeAddress {
	n := &a.nodes[i]
	// A node with several boot NICs has the address of the one that it booted from, unless a
	// network resource keeps the former address on a bond. Only its agent knows which.
	if r := reportedAddress(n); r != "" && (r == n.ReservedAddress || slices.Contains(n.OtherReserved, r)) {
		return nodeAddress{Addr: r}
	}
	for _, r := range n.OtherReserved {
		if a.targetOwner[r] == n.ID {
			return nodeAddress{Addr: r}
		}
	}
	if r := routableAddress(n.ReservedAddress); r != "" {
		return nodeAddress{Addr: r}
	}
	reported, disputed := reportedAddress(n), ""
	if reported != "" {
		if disputed = a.disputeReason(i, reported); disputed == "" {
			return nodeAddress{Addr: reported}
		}
		disputed = fmt.Sprintf("its agent reports address %s, which was rejected: %s", reported, disputed)
	}
	source := routableAddress(n.SourceAddress)
	if owner, taken := a.reserved[source]; taken && owner != i || len(a.bySource[source]) > 1 {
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

// routableAddress returns the IP address in text if it is a global unicast address, and
// "" otherwise.
func routableAddress(text string) string {
	a, err := netip.ParseAddr(text)
	if err != nil {
		p, err := netip.ParseAddrPort(text)
		if err != nil {
			return ""
		}
		a = p.Addr()
	}
	if a = a.Unmap().WithZone(""); !a.IsGlobalUnicast() {
		return ""
	}
	return a.String()
}
