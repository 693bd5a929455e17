package initcmd

import (
	"cmp"
	"net/netip"
	"net/url"
	"slices"
	"strings"
)

// This file warns about hosts that this server can reach, but that a machine on the boot network may not.

const proxyGuide = `"Use a proxy" in the production guide`

// checkReach warns if machines are told to use a host that this server reaches by means that machines lack:
// loopback, a link-local address, /etc/hosts or another interface. The arguments role and remedy are text
// for the warning: what the host is for, such as "Debian mirror", and what the operator can do.
func (p *plan) checkReach(f facts, role, host, remedy string) {
	address, _ := netip.ParseAddr(host) // for a hostname, this is the zero Addr, which is in no network
	onOtherNetwork := !p.address.Contains(address) &&
		slices.ContainsFunc(f.otherNetworks, func(n netip.Prefix) bool { return n.Contains(address) })
	usesRouter := p.network.Gateway != "" && !f.isOwn(p.network.Gateway)
	switch {
	case isLoopback(host), address.IsLinkLocalUnicast():
		p.warn("machines cannot use the %s %s: only this server can reach it; %s", role, host, remedy)
	case slices.Contains(f.hostsFile, strings.ToLower(host)):
		p.warn("machines may not find the %s %s: this server has that name in /etc/hosts; unless their resolver knows it too, %s",
			role, host, remedy)
	case onOtherNetwork && usesRouter:
		// checkNewNetwork covers the cases without a router: no gateway, or this server as the gateway.
		p.warn("machines may not reach the %s %s: it is on another network of this server; unless the gateway %s has a route there, %s",
			role, host, p.network.Gateway, remedy)
	}
}

// checkMirrors warns about each Debian mirror that the image gives to nodes, and that they may not reach.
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
		if host == "" { // a local mirror, such as file:/srv/debian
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

// isLoopback reports whether host is a loopback address, "localhost", or a name below ".localhost".
func isLoopback(host string) bool {
	address, _ := netip.ParseAddr(host)
	return address.IsLoopback() || strings.HasSuffix("."+host, ".localhost")
}

// isOwn reports whether text is an address of this server.
func (f facts) isOwn(text string) bool {
	address, err := netip.ParseAddr(text)
	return err == nil && slices.Contains(f.own, address)
}

// portRemedy returns advice for the operator when another program listens on a port that muster needs.
func portRemedy(o options, port string) string {
	program := "the program that ss -lntup 'sport = :" + port + "' shows"
	switch {
	case port == "8443":
		// musterd listens on every address, so moving the program to another interface would not help.
		return "stop " + program + ", or give it another port"
	case port == "67" && o.dhcp != dhcpServer:
		// The other program is a DHCP server on which the network may depend, so do not just advise stopping it.
		return "the booter works beside a DHCP server only if that runs on another host, so move either of them\n" +
			"or let the booter assign the addresses: stop " + program + ", and use --dhcp server"
	}
	return "stop " + program + ", or keep it to other interfaces"
}

// traffic returns a sample packet of each kind that this server's firewall must let through.
func (p *plan) traffic(o options, f facts) (all []packet) {
	// The first address of the boot network's range stands for any machine.
	own, machine := p.address.Addr().String(), p.network.Start
	add := func(protocol, port string) packet {
		incoming := newPacket(port+"/"+protocol, "input", packet{
			"iifname": f.device, "saddr": machine, "daddr": own, "addrtype": "local", "l4proto": protocol, "dport": port,
		})
		all = append(all, incoming)
		return incoming
	}
	if o.iface != "" {
		// DHCPDISCOVER is a broadcast from a machine that has no address yet.
		discover := add("udp", "67")
		discover["saddr"], discover["sport"] = "0.0.0.0", "68"
		discover["daddr"], discover["addrtype"] = "255.255.255.255", "broadcast"
		add("udp", "69")   // TFTP
		add("udp", "4011") // proxyDHCP
		add("tcp", "80")   // HTTP
		add("tcp", "5672") // the boot bus (AMQP)
	}
	if o.token == nil && p.address.IsValid() {
		add("tcp", "8443") // the control plane's API
	}
	if o.iface == "" {
		return all
	}
	if slices.ContainsFunc(p.network.Resolvers, f.isOwn) {
		add("udp", "53") // DNS
	}
	if f.isOwn(p.network.Gateway) {
		all = append(all, newPacket("forwarding", "forward", packet{"iifname": f.device, "saddr": machine, "l4proto": "tcp", "dport": "80"}))
	}
	// TFTP sends each file from a new port, which connection tracking takes for a new connection. The
	// firewall must therefore allow outgoing UDP. Port 2070 stands for any port of the client.
	return append(all, newPacket("outgoing UDP for TFTP", "output",
		packet{"oifname": f.device, "saddr": own, "daddr": machine, "l4proto": "udp", "dport": "2070"}))
}
