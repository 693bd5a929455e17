package module

import (
	"strconv"
	"strings"
)

// maxListenPorts is the most ports that Module.Listens may cover. The planner checks each port
// separately for conflicts with other placements, so the limit bounds that work.
const maxListenPorts = 2000

// anyFreePort is the Occupancy.Want of each port in a range in Module.Listens. Placements with an
// equal, non-empty Want may share a port, so two programs that each take any free port can have
// overlapping ranges. Both still conflict with a program that needs one particular port of the
// range, because they could take that port first.
const anyFreePort = "any that is free"

// parseListen parses an element of Listens, such as "5432/tcp" or "6800-7568/udp".
func parseListen(text string) (r PortRange, protocol string, ok bool) {
	ports, protocol, _ := strings.Cut(text, "/")
	from, to, isRange := strings.Cut(ports, "-")
	if !isRange {
		to = from
	}
	// Text that is not a number yields 0, which is not a valid port.
	r.From, _ = strconv.Atoi(from)
	r.To, _ = strconv.Atoi(to)
	return r, protocol, r.isValid() && (protocol == "tcp" || protocol == "udp")
}

func (m *Module) checkListens(report reportFunc) {
	count := 0
	for _, text := range m.Listens {
		r, _, ok := parseListen(text)
		if !ok {
			report("listens", "%.32q must be a port or a range with its protocol, such as 5432/tcp or 6800-7568/udp", text)
			return
		}
		count += r.To - r.From + 1
	}
	if count > maxListenPorts {
		report("listens", "must have at most %d ports", maxListenPorts)
	}
}

// eachListen calls visit for the ports in m's Health, Database, Overlay and Listens.
func (m *Module) eachListen(visit func(r PortRange, protocol string)) {
	if m.Health != nil && m.Health.Port != 0 {
		visit(PortRange{m.Health.Port, m.Health.Port}, "tcp")
	}
	if m.Database != nil {
		visit(PortRange{m.Database.Port, m.Database.Port}, "tcp")
	}
	if m.Overlay != nil {
		visit(PortRange{m.Overlay.Port, m.Overlay.Port}, "udp")
	}
	for _, text := range m.Listens {
		if r, protocol, ok := parseListen(text); ok {
			visit(r, protocol)
		}
	}
}

// ListensOn reports whether the port is among those in m's Health, Database, Overlay and Listens.
// protocol is "tcp" or "udp". It does not consider Ports, or the ports of containers.
func (m *Module) ListensOn(port int, protocol string) (found bool) {
	m.eachListen(func(r PortRange, rangeProtocol string) {
		if rangeProtocol == protocol && r.From <= port && port <= r.To {
			found = true
		}
	})
	return found
}

// portOccupancies returns an Occupancy for each port in m's Health, Database, Overlay and Listens.
// No other placement on the node may use a port that is listed singly. A port that is listed as
// part of a range may also be in a range of another placement's Listens.
func (m *Module) portOccupancies() (all []Occupancy) {
	m.eachListen(func(r PortRange, protocol string) {
		want := ""
		if r.From < r.To {
			want = anyFreePort
		}
		for port := r.From; port <= r.To; port++ {
			all = append(all, portOccupancy(port, protocol, want))
		}
	})
	return all
}
