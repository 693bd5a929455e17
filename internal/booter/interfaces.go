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

// A problem keeps the booter from serving all or some machines. The zero value means no problem.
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

// fault returns why the interface passes no packets, or the zero problem if it works.
func (l *link) fault() problem {
	switch {
	case !l.up:
		return problemf(causeDown, "interface %s is down; run ip link set %[1]s up on the booter's host", l.name)
	case !l.carrier:
		return problemf(causeNoCarrier, "interface %s has no carrier; check its cable and switch port", l.name)
	}
	return problem{}
}

// A localAddress is an address at which the booter serves TFTP, HTTP and the boot bus (the
// AMQP service through which it runs scripts on machines).
type localAddress struct {
	addr  netip.Addr
	index int     // the interface that has the address; 0 for Config.Address, which is advertised on any interface
	fault problem // why that interface passes no packets; zero if it works
}

// A hostNetwork is a snapshot of the addresses at which the booter serves, and of the problems
// with them. It does not change once it is in use, so packet handlers read it without a lock.
type hostNetwork struct {
	index     int            // the index of Config.Interface; 0 if that is not set or does not exist
	addresses []localAddress // most preferred first
	// main is the first of addresses. While that list is empty, main keeps its last value, so that
	// the control plane still does not assign this address to a machine.
	main     netip.Addr
	problems []problem
	offline  bool // no machine can be served; the first problem is the reason
}

// planNetwork selects the addresses at which the booter serves: Config.Address, one address in each
// admin network, and, if Config.Address is not set, the first address of Config.Interface. Other
// addresses are left to other programs. links are all interfaces of the host.
func planNetwork(c *Config, links []link, networks []api.AdminNetwork) *hostNetwork {
	n := &hostNetwork{}
	served := links // the interfaces that machines boot on
	if c.Interface != "" {
		i := slices.IndexFunc(links, func(l link) bool { return l.name == c.Interface })
		if i < 0 {
			n.addProblem(problemf(causeNoInterface, "interface %s does not exist; create it, or correct --interface", c.Interface))
			return n
		}
		served, n.index = links[i:i+1], links[i].index
	}
	if c.Address.IsLoopback() { // all of 127.0.0.0/8 is local, and machines come through a relay
		n.addresses = []localAddress{{addr: c.Address}}
		return n
	}
	if c.Address.IsValid() {
		n.addConfigured(c, links, served)
	}
	for _, an := range networks {
		if prefix, err := netip.ParsePrefix(an.Prefix); err == nil {
			n.addWithin(prefix, served)
		}
	}
	if !c.Address.IsValid() {
		n.addFirst(&served[0])
	}
	for _, a := range n.addresses {
		n.addProblem(a.fault)
	}
	if len(n.addresses) > 0 && !c.Proxy {
		n.checkNetworks(served, networks)
	}
	return n
}

// addProblem adds p, unless it is the zero problem or already listed.
func (n *hostNetwork) addProblem(p problem) {
	if p.cause != "" && !slices.Contains(n.problems, p) {
		n.problems = append(n.problems, p)
	}
}

// addConfigured adds Config.Address. Any of the host's links may have that address, as is usual for
// a virtual IP address. served are the links that machines boot on.
func (n *hostNetwork) addConfigured(c *Config, links, served []link) {
	i := slices.IndexFunc(links, func(l link) bool { return slices.Contains(l.addrs, c.Address) })
	if i < 0 {
		n.addProblem(problemf(causeNoAddress, "no interface has address %s; assign it, or correct --address", c.Address))
		return
	}
	// The address works if the interface through which machines reach it works.
	through := &links[i]
	if c.Interface != "" {
		through = &served[0]
	}
	n.addresses = append(n.addresses, localAddress{addr: c.Address, fault: through.fault()})
}

// addWithin adds, for each of the links, its first address that lies within the given prefix. It
// skips a link on which the booter already has an address in that prefix.
func (n *hostNetwork) addWithin(prefix netip.Prefix, links []link) {
	for _, l := range links {
		i := slices.IndexFunc(l.addrs, prefix.Contains)
		if i >= 0 && !n.within(prefix, l.index).IsValid() && !n.owns(l.addrs[i]) {
			n.addresses = append(n.addresses, localAddress{l.addrs[i], l.index, l.fault()})
		}
	}
}

// addFirst adds the first address of interface l that is not link-local. If the booter is then
// still without any address, it records that as a problem.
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

// checkNetworks adds a problem for each admin network that is meant for this booter, but whose machines
// cannot reach the booter. A network is meant for this booter if it names one of the interfaces in
// servedInterfaces, or if it is the only network and names no interface. Any other network may belong to
// another booter, and becomes a problem only when one of its machines sends a request here.
func (n *hostNetwork) checkNetworks(servedInterfaces []link, networks []api.AdminNetwork) {
	for _, an := range networks {
		prefix, err := netip.ParsePrefix(an.Prefix)
		if err != nil {
			continue
		}
		isOnlyNetwork := len(networks) == 1 && an.Interface == ""
		namesOurInterface := slices.ContainsFunc(servedInterfaces, func(l link) bool { return l.name == an.Interface })
		canReach := an.Gateway != "" || n.within(prefix, 0).IsValid()
		if (isOnlyNetwork || namesOurInterface) && !canReach {
			n.addProblem(unreachableFrom(prefix))
		}
	}
}

func unreachableFrom(network netip.Prefix) problem {
	return problemf(causeUnreachable, "machines of network %s cannot reach this booter: "+
		"the network has no gateway, and the booter has no address in it on their segment; "+
		"assign one, or set the gateway with muster boot policy set", network.Masked())
}

// within returns the booter's address in a network on the interface with the given index,
// or on any interface if index is 0. It returns the zero Addr if there is none.
func (n *hostNetwork) within(network netip.Prefix, index int) netip.Addr {
	for i := range n.addresses {
		a := &n.addresses[i]
		isOnInterface := index == 0 || a.index == 0 || a.index == index
		if isOnInterface && network.Contains(a.addr) {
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

// serverFor returns the booter address to advertise to a machine on the given network, and whether the
// machine can reach that address. Pass the zero Prefix if the machine's network is unknown. hasGateway
// says whether the machine has a gateway.
func (n *hostNetwork) serverFor(network netip.Prefix, hasGateway bool, via arrival) (server netip.Addr, reachable bool) {
	if len(n.addresses) == 0 {
		return n.main, false
	}
	if a := n.within(network, via.index); a.IsValid() {
		return a, true
	}
	// The booter has no address in the machine's network, or that network is unknown.
	reachable = hasGateway || !network.IsValid() || n.main.IsLoopback()
	for i := range n.addresses {
		a := &n.addresses[i]
		// Config.Address, which has index 0, is preferred. But a machine whose network is unknown
		// may be on another of the booter's segments, and gets the address where its request arrived.
		if a.index == 0 && network.IsValid() {
			return a.addr, reachable
		}
		if a.addr == via.to || via.index != 0 && a.index == via.index {
			return a.addr, reachable
		}
	}
	return n.main, reachable
}

// reported returns the booter's main address and its other addresses as text, for its status.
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

// finish sets the fields that depend on the final list of addresses. lastKnown is the previous
// main address.
func (n *hostNetwork) finish(lastKnown netip.Addr) {
	n.main = lastKnown
	if len(n.addresses) > 0 {
		n.main = n.addresses[0].addr
	}
	working := func(a localAddress) bool { return a.fault == problem{} }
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

// name returns the name of the interface with this index, or "" if it is unknown.
func (n *interfaceNames) name(index int) string {
	if names := n.byIndex.Load(); names != nil {
		return (*names)[index]
	}
	return ""
}
