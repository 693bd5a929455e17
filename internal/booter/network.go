package booter

import (
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"

	"muster.internal/api"
)

// A cause is a kind of problem, as named in metrics.
type cause string

const (
	causeNoInterface cause = "no_interface"
	causeDown        cause = "interface_down"
	causeNoCarrier   cause = "no_carrier"
	causeNoAddress   cause = "no_address"
	causeBind        cause = "bind_failed"
	causeUnreachable cause = "unreachable"
)

var causes = []cause{causeNoInterface, causeDown, causeNoCarrier, causeNoAddress, causeBind, causeUnreachable}

// A problem keeps the booter from serving all or some machines. The zero value is none.
type problem struct {
	cause cause
	text  string
}

func problemf(c cause, format string, args ...any) problem {
	return problem{c, fmt.Sprintf(format, args...)}
}

// A link is a network interface of the booter's host.
type link struct {
	name        string
	index       int
	up, carrier bool
	addrs       []netip.Addr // IPv4 only, in the kernel's order
}

// fault returns why the interface passes no packets, if that is so.
func (l *link) fault() problem {
	switch {
	case !l.up:
		return problemf(causeDown, "interface %s is down; run ip link set %[1]s up on the booter's host", l.name)
	case !l.carrier:
		return problemf(causeNoCarrier, "interface %s has no carrier; check its cable and switch port", l.name)
	}
	return problem{}
}

// A localAddress is an address at which the booter serves TFTP, HTTP and the boot bus.
type localAddress struct {
	addr  netip.Addr
	index int     // its interface; 0 for Config.Address, which is named on any interface
	fault problem // see link.fault
}

// A hostNetwork is the booter's use of its host's interfaces at one time. It is immutable
// once published, so the packet path reads it without a lock.
type hostNetwork struct {
	index     int            // of Config.Interface; 0 if that is not set or does not exist
	addresses []localAddress // most preferred first
	// main is the first of addresses. While there is none it is the last one known, which
	// the control plane must still not assign to a machine.
	main     netip.Addr
	problems []problem
	offline  bool // no machine can be served; the first problem is the reason
}

// planNetwork selects the addresses to serve at: Config.Address, one address in each
// admin network, and without Config.Address the interface's first. Other addresses are
// left to other programs.
func planNetwork(c *Config, links []link, networks []api.AdminNetwork) *hostNetwork {
	n := &hostNetwork{}
	own := links
	if c.Interface != "" {
		i := slices.IndexFunc(links, func(l link) bool { return l.name == c.Interface })
		if i < 0 {
			n.addProblem(problemf(causeNoInterface, "interface %s does not exist; create it, or correct --interface", c.Interface))
			return n
		}
		own, n.index = links[i:i+1], links[i].index
	}
	if c.Address.IsLoopback() { // all of 127.0.0.0/8 is local, and machines come through a relay
		n.addresses = []localAddress{{addr: c.Address}}
		return n
	}
	if c.Address.IsValid() {
		n.addConfigured(c, links, own)
	}
	for _, an := range networks {
		if prefix, err := netip.ParsePrefix(an.Prefix); err == nil {
			n.addWithin(prefix, own)
		}
	}
	if !c.Address.IsValid() {
		n.addFirst(&own[0])
	}
	for _, a := range n.addresses {
		n.addProblem(a.fault)
	}
	if len(n.addresses) > 0 && !c.Proxy {
		n.checkNetworks(own, networks)
	}
	return n
}

func (n *hostNetwork) addProblem(p problem) {
	if p.cause != "" && !slices.Contains(n.problems, p) {
		n.problems = append(n.problems, p)
	}
}

// addConfigured adds Config.Address. Any interface may have it, as is usual for a virtual
// address.
func (n *hostNetwork) addConfigured(c *Config, links, own []link) {
	i := slices.IndexFunc(links, func(l link) bool { return slices.Contains(l.addrs, c.Address) })
	if i < 0 {
		n.addProblem(problemf(causeNoAddress, "no interface has address %s; assign it, or correct --address", c.Address))
		return
	}
	through := &links[i]
	if c.Interface != "" {
		through = &own[0]
	}
	n.addresses = append(n.addresses, localAddress{addr: c.Address, fault: through.fault()})
}

// addWithin adds each interface's first address in prefix, unless one is already served.
func (n *hostNetwork) addWithin(prefix netip.Prefix, links []link) {
	for _, l := range links {
		if i := slices.IndexFunc(l.addrs, prefix.Contains); i >= 0 && !n.within(prefix, l.index).IsValid() && !n.owns(l.addrs[i]) {
			n.addresses = append(n.addresses, localAddress{l.addrs[i], l.index, l.fault()})
		}
	}
}

// addFirst adds the interface's first address that a router could forward to.
func (n *hostNetwork) addFirst(l *link) {
	i := slices.IndexFunc(l.addrs, func(a netip.Addr) bool { return !a.IsLinkLocalUnicast() })
	if i >= 0 && !n.owns(l.addrs[i]) {
		n.addresses = append(n.addresses, localAddress{l.addrs[i], l.index, l.fault()})
	}
	if len(n.addresses) == 0 {
		n.addProblem(l.fault())
		n.addProblem(problemf(causeNoAddress, "interface %s has no usable IPv4 address; assign one in the admin network", l.name))
	}
}

// checkNetworks reports the admin networks that are meant for this booter and cannot
// reach it. Any other network may belong to another booter, and is reported only when a
// machine asks.
func (n *hostNetwork) checkNetworks(own []link, networks []api.AdminNetwork) {
	for _, an := range networks {
		prefix, err := netip.ParsePrefix(an.Prefix)
		meant := len(networks) == 1 && an.Interface == "" || slices.ContainsFunc(own, func(l link) bool { return l.name == an.Interface })
		if err == nil && meant && an.Gateway == "" && !n.within(prefix, 0).IsValid() {
			n.addProblem(unreachableFrom(prefix))
		}
	}
}

func unreachableFrom(network netip.Prefix) problem {
	return problemf(causeUnreachable, "machines of network %s cannot reach this booter: the network has no gateway, and the booter has no address in it on their segment; assign one, or set the gateway with muster boot policy set", network.Masked())
}

// within returns the booter's address in a network on the interface with the given index,
// or on any interface if index is 0. It returns the zero Addr if there is none.
func (n *hostNetwork) within(network netip.Prefix, index int) netip.Addr {
	for i := range n.addresses {
		if a := &n.addresses[i]; network.Contains(a.addr) && (index == 0 || a.index == 0 || a.index == index) {
			return a.addr
		}
	}
	return netip.Addr{}
}

// owns reports whether the booter serves at address a.
func (n *hostNetwork) owns(a netip.Addr) bool {
	return slices.ContainsFunc(n.addresses, func(l localAddress) bool { return l.addr == a })
}

// An arrival is how a DHCP request reached the booter.
type arrival struct {
	index int        // the interface that the machine is attached to; 0 if relayed or unknown
	to    netip.Addr // the datagram's destination
}

// serverFor returns the address to name to a machine of the given network, and whether
// the machine can reach it. network is invalid if the booter does not know it. routed is
// whether the machine has a gateway.
func (n *hostNetwork) serverFor(network netip.Prefix, routed bool, via arrival) (server netip.Addr, reachable bool) {
	if len(n.addresses) == 0 {
		return n.main, false
	}
	if a := n.within(network, via.index); a.IsValid() {
		return a, true
	}
	reachable = routed || !network.IsValid() || n.main.IsLoopback()
	for i := range n.addresses {
		// The operator's choice comes first, unless the machine may be on another of
		// the booter's segments.
		a := &n.addresses[i]
		if a.index == 0 && network.IsValid() || a.addr == via.to || via.index != 0 && a.index == via.index {
			return a.addr, reachable
		}
	}
	return n.main, reachable
}

// reported returns the addresses for the booter's status.
func (n *hostNetwork) reported() (main string, others []string) {
	for _, a := range n.addresses {
		if a.addr != n.main {
			others = append(others, a.addr.String())
		}
	}
	if n.main.IsValid() {
		main = n.main.String()
	}
	return main, others
}

// finish sets the fields that depend on the final list of addresses.
func (n *hostNetwork) finish(lastKnown netip.Addr) {
	n.main = lastKnown
	working := func(a localAddress) bool { return a.fault == problem{} }
	if len(n.addresses) > 0 {
		n.main = n.addresses[0].addr
	}
	n.offline = n.offline || !slices.ContainsFunc(n.addresses, working)
}

// interfaceNames holds the names of the host's interfaces by index.
type interfaceNames struct {
	byIndex atomic.Pointer[map[int]string]
}

func (n *interfaceNames) set(links []link) {
	names := make(map[int]string, len(links))
	for _, l := range links {
		names[l.index] = l.name
	}
	n.byIndex.Store(&names)
}

// name returns "" for an unknown index.
func (n *interfaceNames) name(index int) string {
	if names := n.byIndex.Load(); names != nil {
		return (*names)[index]
	}
	return ""
}
