package module

import (
	"strconv"
	"strings"
)

// maxListenPorts bounds the planner's search for conflicts.
const maxListenPorts = 2000

// anyFreePort is the Want of each port in a range of Listens. Two programs that both look for a free
// port can share a range, but either could take a port that a third one needs.
const anyFreePort = "any that is free"

// parseListen parses an element of Listens.
func parseListen(text string) (r PortRange, protocol string, ok bool) {
	ports, protocol, _ := strings.Cut(text, "/")
	from, to, isRange := strings.Cut(ports, "-")
	if !isRange {
		to = from
	}
	r.From, _ = strconv.Atoi(from) // 0 is invalid too
	r.To, _ = strconv.Atoi(to)
	return r, protocol, (protocol == "tcp" || protocol == "udp") && 1 <= r.From && r.From <= r.To && r.To <= 65535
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

// eachListen visits the ports that fields other than Ports and Resources name.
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

// ListensOn reports whether a field other than Ports and Resources names a port.
func (m *Module) ListensOn(port int, protocol string) (found bool) {
	m.eachListen(func(r PortRange, its string) {
		if its == protocol && r.From <= port && port <= r.To {
			found = true
		}
	})
	return found
}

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
