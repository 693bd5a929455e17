package initcmd

import (
	"cmp"
	"net/netip"
	"net/url"
	"slices"
	"strings"
)

// This file compares what works on this server with what will work for a machine on the boot network.

const proxyGuide = `"Use a proxy" in the production guide`

// checkReach warns about a host that machines are told to use, if this server reaches it in a way that they cannot.
func (p *plan) checkReach(f facts, role, host, remedy string) {
	address, _ := netip.ParseAddr(host) // a name is in no network
	onOtherNetwork := !p.address.Contains(address) && slices.ContainsFunc(f.otherNetworks, func(n netip.Prefix) bool { return n.Contains(address) })
	usesRouter := p.network.Gateway != "" && !f.isOwn(p.network.Gateway)
	switch {
	case isLoopback(host), address.IsLinkLocalUnicast():
		p.warn("machines cannot use the %s %s: only this server can reach it; %s", role, host, remedy)
	case slices.Contains(f.hostsFile, strings.ToLower(host)):
		p.warn("machines may not find the %s %s: this server has that name in /etc/hosts; unless their resolver knows it too, %s",
			role, host, remedy)
	case onOtherNetwork && usesRouter: // checkNewNetwork warns if there is no gateway, or if this server forwards nothing
		p.warn("machines may not reach the %s %s: it is on another network of this server; unless the gateway %s has a route there, %s",
			role, host, p.network.Gateway, remedy)
	}
}

// checkMirrors checks the package sources that nodes keep from their image.
func (p *plan) checkMirrors(f facts) {
	const remedy = "build an image with muster image build --mirror URL, and pass it with --image"
	var seen []string
	for _, mirror := range f.mirrors {
		host := hostOf(mirror)
		name := cmp.Or(host, mirror)
		if slices.Contains(seen, name) {
			continue
		}
		seen = append(seen, name)
		if host == "" { // as in file:/srv/debian
			p.warn("machines cannot use the Debian mirror %s: only this server can reach it; %s", mirror, remedy)
		} else {
			p.checkReach(f, "Debian mirror", host, remedy)
		}
	}
}

// hostOf returns the host of a URL, or "" if it has none.
func hostOf(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return ""
	}
	return u.Hostname()
}

func isLoopback(host string) bool {
	address, _ := netip.ParseAddr(host)
	return address.IsLoopback() || strings.HasSuffix("."+host, ".localhost")
}

// isOwn reports whether text is an address of this server.
func (f facts) isOwn(text string) bool {
	address, err := netip.ParseAddr(text)
	return err == nil && slices.Contains(f.own, address)
}

// portRemedy says what to do about another program on one of muster's ports.
func portRemedy(o options, port string) string {
	program := "the program that ss -lntup 'sport = :" + port + "' shows"
	switch {
	case port == "8443": // musterd listens on every address
		return "stop " + program + ", or give it another port"
	case port == "67" && o.dhcp != dhcpServer: // the network may depend on that program
		return "the booter works beside a DHCP server only if that runs on another host, so move either of them\n" +
			"or let the booter assign the addresses: stop " + program + ", and use --dhcp server"
	}
	return "stop " + program + ", or keep it to other interfaces"
}

// traffic returns a packet of each kind that this server's firewall must let through.
func (p *plan) traffic(o options, f facts) (all []packet) {
	own, machine := p.address.Addr().String(), p.network.Start
	add := func(protocol, port string) packet {
		incoming := newPacket(port+"/"+protocol, "input", packet{
			"iifname": f.device, "saddr": machine, "daddr": own, "addrtype": "local", "l4proto": protocol, "dport": port,
		})
		all = append(all, incoming)
		return incoming
	}
	if o.iface != "" {
		discover := add("udp", "67")
		discover["saddr"], discover["sport"], discover["daddr"], discover["addrtype"] = "0.0.0.0", "68", "255.255.255.255", "broadcast"
		add("udp", "69")
		add("udp", "4011")
		add("tcp", "80")
		add("tcp", "5672")
	}
	if o.token == nil && p.address.IsValid() {
		add("tcp", "8443")
	}
	if o.iface == "" {
		return all
	}
	if slices.ContainsFunc(p.network.Resolvers, f.isOwn) {
		add("udp", "53")
	}
	if f.isOwn(p.network.Gateway) {
		all = append(all, newPacket("forwarding", "forward", packet{"iifname": f.device, "saddr": machine, "l4proto": "tcp", "dport": "80"}))
	}
	// TFTP sends each file from a new port, which connection tracking takes for a new connection.
	return append(all, newPacket("outgoing UDP for TFTP", "output",
		packet{"oifname": f.device, "saddr": own, "daddr": machine, "l4proto": "udp", "dport": "2070"}))
}
