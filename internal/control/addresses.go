package control

import (
	"fmt"
	"net/netip"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/planning"
)

// A nodeAddress is the address at which a node is reachable, or empty if unknown. If
// the address that the agent reported was rejected, disputed gives the reason.
type address struct{ is, disputed string }

// resolveAddresses returns the address of each node: its reserved address, else the
// address its agent reports, else the source address of its connection.
//
// A reported address is rejected if the control plane has evidence that it belongs to
// another node: it is reserved for that node, or that node connected from it. If
// several nodes report an address without such evidence, the node that has it in the
// target keeps it, and otherwise none gets it. A source address shared by several
// nodes, as behind NAT, is assigned to none of them.
func addressesOf(nodes []planning.FleetNode, target *api.Blueprint) []address {
	a := addressing{nodes: nodes, reserved: map[string]int{}, from: map[string][]int{}, said: map[string][]int{}, had: map[string]string{}}
	for i := range nodes {
		if n := &nodes[i]; n.State != api.NodeDecommissioned {
			a.add(i)
		}
	}
	if target != nil {
		for i := range target.Nodes {
			a.had[target.Nodes[i].Address] = target.Nodes[i].ID
		}
	}
	all := make([]address, len(nodes))
	for i := range nodes {
		if nodes[i].State != api.NodeDecommissioned {
			all[i] = a.of(i)
		}
	}
	return all
}

type addressing struct {
	nodes      []planning.FleetNode
	reserved   map[string]int
	from, said map[string][]int
	had        map[string]string // address to the ID of the node that has it in the target
}

// reportedAddress returns the address that the node's agent reported.
func named(n *planning.FleetNode) string {
	if n.Profile == nil {
		return ""
	}
	return reachable(n.Profile.Facts["address"])
}

func (a *addressing) add(i int) {
	n := &a.nodes[i]
	if r := reachable(n.ReservedAddress); r != "" {
		a.reserved[r] = i
	}
	source, said := reachable(n.SourceAddress), named(n)
	a.from[source] = append(a.from[source], i)
	a.said[said] = append(a.said[said], i)
}

func (a *addressing) of(i int) address {
	n := &a.nodes[i]
	if r := reachable(n.ReservedAddress); r != "" {
		return address{is: r}
	}
	said, disputed := named(n), ""
	if said != "" {
		if disputed = a.disputed(i, said); disputed == "" {
			return address{is: said}
		}
		disputed = fmt.Sprintf("its agent reports address %s, which was rejected: %s", said, disputed)
	}
	source := reachable(n.SourceAddress)
	if owner, taken := a.reserved[source]; taken && owner != i || len(a.from[source]) > 1 {
		source = ""
	}
	return address{source, disputed}
}

// disputeReason returns why the address reported by node i is rejected, or "" if it is
// accepted.
func (a *addressing) disputed(i int, said string) string {
	if owner, taken := a.reserved[said]; taken && owner != i {
		return fmt.Sprintf("the address is reserved for node %s", a.nodes[owner].ID)
	}
	switch from := a.from[said]; {
	case len(from) > 1:
		return "several nodes have connected from that address"
	case len(from) == 1 && from[0] == i:
		return ""
	case len(from) == 1:
		return fmt.Sprintf("node %s connected from that address", a.nodes[from[0]].ID)
	}
	if len(a.said[said]) == 1 || a.had[said] == a.nodes[i].ID {
		return ""
	}
	for _, o := range a.said[said] {
		if a.nodes[o].ID != a.nodes[i].ID {
			return fmt.Sprintf("the agent of node %s reports the same address, and neither report can be verified", a.nodes[o].ID)
		}
	}
	return ""
}

// routableAddress returns the IP address in text if it is a global unicast address, and
// "" otherwise.
func reachable(text string) string {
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
