package boot

import (
	"net/netip"
	"slices"

	"muster.internal/api"
)

// An Origin says where a DHCP request came from: through a relay, or else directly to an interface.
type Origin struct {
	Relay     netip.Addr // invalid if the request was not relayed
	CircuitID []byte

	Interface string
	// Attached reports whether the booter has an address in the given network on Interface.
	Attached func(netip.Prefix) bool
}

// A segment is an admin network with its addresses parsed, to recognize the requests that come from it.
type segment struct {
	*api.AdminNetwork

	prefix netip.Prefix
	relays []netip.Addr
}

func newSegment(n *api.AdminNetwork) segment {
	s := segment{AdminNetwork: n}
	s.prefix, _ = netip.ParsePrefix(n.Prefix) // an invalid prefix contains nothing
	for _, relay := range n.Giaddrs {
		s.relays = append(s.relays, parse4(relay))
	}
	return s
}

// matches reports whether a request with the given origin may have come from s.
func (s *segment) matches(from Origin) bool {
	if !from.Relay.IsValid() {
		isNamed := s.Interface != "" && s.Interface == from.Interface
		return isNamed || from.Attached(s.prefix)
	}
	if s.CircuitID != "" && s.CircuitID == string(from.CircuitID) {
		return true
	}
	return s.prefix.Contains(from.Relay) || slices.Contains(s.relays, from.Relay)
}

// OtherNetwork returns the name of the admin network from which a request came, if the address
// offered belongs to a different one. It returns "" if the request may have come from the address's
// own network, or if it matches none.
func (p *Policy) OtherNetwork(offered netip.Addr, from Origin) string {
	own := slices.IndexFunc(p.segments, func(s segment) bool { return s.prefix.Contains(offered) })
	if own < 0 || p.segments[own].matches(from) {
		return ""
	}
	for i := range p.segments {
		if p.segments[i].matches(from) {
			return p.segments[i].Name
		}
	}
	return ""
}
