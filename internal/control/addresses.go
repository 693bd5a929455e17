package control

import (
	"fmt"
	"net/netip"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/planning"
)

// An address is where a node is reached, or nothing; disputed is why what its host
// says is not believed.
type address struct{ is, disputed string }

// addressesOf are where nodes are reached: by the address that was reserved for
// them, else by what their host says, else by where they came from. A host is not
// believed when it names an address that is another node's by what the control plane
// itself has seen: reserved for that, or where it came from. Of several that nobody
// has seen at the address they name, the one keeps it that the target says has it,
// and else none gets it. Where several came from, as from behind one router, is
// nobody's.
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
	had        map[string]string // by whom the target says it is had
}

// named is what the host of a node says of where it is.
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
		disputed = fmt.Sprintf("its host says that it is at %s, which is not believed: %s", said, disputed)
	}
	source := reachable(n.SourceAddress)
	if owner, taken := a.reserved[source]; taken && owner != i || len(a.from[source]) > 1 {
		source = ""
	}
	return address{source, disputed}
}

// disputed says why an address that a host names is not its node's.
func (a *addressing) disputed(i int, said string) string {
	if owner, taken := a.reserved[said]; taken && owner != i {
		return fmt.Sprintf("that is reserved for node %s", a.nodes[owner].ID)
	}
	switch from := a.from[said]; {
	case len(from) > 1:
		return "several nodes have come from there"
	case len(from) == 1 && from[0] == i:
		return ""
	case len(from) == 1:
		return fmt.Sprintf("node %s came from there", a.nodes[from[0]].ID)
	}
	if len(a.said[said]) == 1 || a.had[said] == a.nodes[i].ID {
		return ""
	}
	for _, o := range a.said[said] {
		if a.nodes[o].ID != a.nodes[i].ID {
			return fmt.Sprintf("the host of node %s says the same of itself, and nobody has seen which is true", a.nodes[o].ID)
		}
	}
	return ""
}

// reachable is an address that others can reach, or nothing.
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
