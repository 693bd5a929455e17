package resource

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"
)

// maxLinks is the maximum number of interfaces in a network.
const maxLinks = 512

// Validate returns all errors in n, joined.
func (n *Network) Validate() error {
	var errs []error
	n.validate(scope{}, func(field, format string, args ...any) {
		errs = append(errs, fmt.Errorf("%s: %s", field, fmt.Sprintf(format, args...)))
	})
	return errors.Join(errs...)
}

func (n *Network) validate(_ scope, report reportFunc) {
	if n.Version != 0 && n.Version != 2 {
		report("version", "must be 2, not %d; convert the file to netplan's form", n.Version)
		return
	}
	checkChoice(n.Renderer, "renderer", report, "networkd")
	links := n.Links()
	if len(links) == 0 || len(links) > maxLinks {
		report("ethernets", "a network must have from 1 to %d interfaces, but has %d", maxLinks, len(links))
		return
	}
	byID, claimed := map[string]Link{}, map[string]string{}
	for _, l := range links {
		byID[l.ID] = l
	}
	for _, l := range links {
		in := func(field, format string, args ...any) {
			report(strings.TrimSuffix(l.Type+"s."+l.ID+"."+field, "."), format, args...)
		}
		claim := func(field, what string) {
			if other, taken := claimed[what]; taken {
				in(field, "%s already has %s", other, what)
			}
			claimed[what] = l.Type + " " + l.ID
		}
		checkLinkName(l.ID, "", in)
		claim("", "the name "+l.ID)
		checkMAC(l.MACAddress, "macaddress", in)
		l.validateSettings(in, claim)
		l.checkLower(byID, in)
		switch l.Type {
		case LinkEthernet:
			n.Ethernets[l.ID].validateFields(l.ID, in, claim)
		case LinkBond:
			n.Bonds[l.ID].validateFields(in)
		case LinkVLAN:
			v := n.VLANs[l.ID]
			checkRange(v.ID, 1, 4094, "id", in)
			claim("id", fmt.Sprintf("VLAN %d on %s", v.ID, v.Link))
		case LinkBridge:
			if p := n.Bridges[l.ID].Parameters; p.ForwardDelay != nil && p.STP != nil && *p.STP {
				checkRange(*p.ForwardDelay, 2, 30, "parameters.forward-delay", in)
			} else if p.ForwardDelay != nil {
				checkRange(*p.ForwardDelay, 0, 30, "parameters.forward-delay", in)
			}
		}
	}
}

// lowerTypes lists what each type of interface can be built on.
var lowerTypes = map[string][]string{LinkBond: {LinkEthernet}, LinkVLAN: {LinkEthernet, LinkBond, LinkBridge}, LinkBridge: {LinkEthernet, LinkBond, LinkVLAN}}

// checkLower validates the interfaces that l is built on.
func (l Link) checkLower(byID map[string]Link, report reportFunc) {
	field := "interfaces"
	if l.Type == LinkVLAN {
		field = "link"
	}
	for i, id := range l.Lower {
		switch lower, declared := byID[id]; {
		case !declared:
			report(field, "%q is not declared; add it, for example under ethernets", id)
		case !slices.Contains(lowerTypes[l.Type], lower.Type):
			report(field, "a %s cannot be built on the %s %s", l.Type, lower.Type, id)
		case slices.Index(l.Lower, id) < i:
			report(field, "%s is listed twice", id)
		case l.Type != LinkVLAN && lower.Master != l.ID, l.Type == LinkVLAN && byID[lower.Master].Type == LinkBond:
			report(field, "%s is a member of %s; use that instead", id, lower.Master)
		case isBuiltOn(byID, id, l.ID, map[string]bool{}):
			report(field, "%s is itself built on %s", id, l.ID)
		case l.Type != LinkBond && l.MTU > max(lower.MTU, 1500), l.Type == LinkVLAN && lower.MTU != 0 && l.MTU > lower.MTU:
			report("mtu", "%d is more than the MTU of %s; set that too", l.MTU, id)
		case l.Type == LinkBond && lower.MTU != 0 && lower.MTU != l.MTU:
			report("mtu", "must be %d like that of its member %s, because a bond sets its members' MTU", lower.MTU, id)
		}
	}
}

func isBuiltOn(byID map[string]Link, upper, lower string, seen map[string]bool) bool {
	if seen[upper] {
		return false
	}
	seen[upper] = true
	return slices.ContainsFunc(byID[upper].Lower, func(id string) bool { return id == lower || isBuiltOn(byID, id, lower, seen) })
}

func (l Link) validateSettings(report reportFunc, claim func(field, what string)) {
	if l.MTU != 0 {
		checkRange(l.MTU, 576, 65535, "mtu", report)
	}
	if l.Master != "" && (len(l.Addresses)+len(l.AllRoutes()) > 0 || l.Nameservers != nil || bool(l.DHCP4 || l.DHCP6)) {
		report("addresses", "a member of %s cannot have addresses, routes, name servers or DHCP; move them to %s", l.Master, l.Master)
	}
	checkChoice(l.DHCPIdentifier, "dhcp-identifier", report, "mac")
	isIPv6 := func(address string) bool { return strings.Contains(address, ":") }
	if len(l.LinkLocal) > 0 && !slices.Equal(l.LinkLocal, []string{"ipv6"}) {
		report("link-local", "must be [ipv6] or []")
	} else if l.LacksIPv6() && (slices.ContainsFunc(l.Addresses, isIPv6) || bool(l.DHCP6 || l.AcceptRA != nil && *l.AcceptRA)) {
		report("link-local", "must be [ipv6] for IPv6 addresses, dhcp6 and accept-ra")
	}
	for _, a := range l.Addresses {
		switch p, err := netip.ParsePrefix(a); {
		case err != nil || p.Bits() == 0 || !isHostAddress(p.Addr()):
			report("addresses", "%q must be a unicast address with a prefix length, such as 192.0.2.10/24 or 2001:db8::10/64", a)
		case p.Addr().Is6() && l.MTU != 0 && l.MTU < 1280:
			report("mtu", "IPv6 needs at least 1280")
		case !p.Addr().IsLinkLocalUnicast():
			claim("addresses", "the address "+p.Addr().String())
		}
	}
	if a, _ := netip.ParseAddr(l.Gateway4); l.Gateway4 != "" && !a.Is4() {
		report("gateway4", "%q is not an IPv4 address", l.Gateway4)
		return
	}
	if a, _ := netip.ParseAddr(l.Gateway6); l.Gateway6 != "" && !a.Is6() {
		report("gateway6", "%q is not an IPv6 address", l.Gateway6)
		return
	}
	for _, r := range l.AllRoutes() {
		r.validateFields(report)
	}
	if l.Nameservers == nil {
		return
	}
	for _, s := range l.Nameservers.Addresses {
		if a, err := netip.ParseAddr(s); err != nil || a.Zone() != "" {
			report("nameservers.addresses", "%q is not an IP address", s)
		}
	}
	for _, s := range l.Nameservers.Search {
		if s == "" || len(s) > 253 || !isPlainWord(s, "") {
			report("nameservers.search", "%q is not a domain name", s)
		}
	}
}

func (r Route) validateFields(report reportFunc) {
	to, err := netip.ParsePrefix(r.To)
	via, _ := netip.ParseAddr(r.Via)
	switch {
	case err != nil || to != to.Masked():
		report("routes.to", "%q must be default or a network, such as 192.0.2.0/24", r.To)
	case r.Via == "" && (to.Bits() == 0 || bool(r.OnLink)):
		report("routes.via", "the route to %s needs a gateway", r.To)
	case r.Via != "" && (!isHostAddress(via) || via.Is4() != to.Addr().Is4()):
		report("routes.via", "%q must be an address of the same IP version as %s", r.Via, r.To)
	}
	checkRange(r.Metric, 0, math.MaxInt32, "routes.metric", report)
	checkRange(r.Table, 0, math.MaxInt32, "routes.table", report)
}

func (e Ethernet) validateFields(id string, report reportFunc, claim func(field, what string)) {
	m := e.Match
	if e.SetName != "" {
		checkLinkName(e.SetName, "set-name", report)
		if m == nil || m.MACAddress == "" {
			report("set-name", "needs match.macaddress, so that it names exactly one NIC")
		} else if e.SetName != id {
			claim("set-name", "the name "+e.SetName)
		}
	}
	if m == nil {
		return
	}
	if *m == (NICMatch{}) {
		report("match", "must have name, macaddress or driver")
	}
	if checkMAC(m.MACAddress, "match.macaddress", report); m.MACAddress != "" {
		claim("match.macaddress", "the NIC "+strings.ToLower(m.MACAddress))
	}
	for _, pattern := range []string{m.Name, m.Driver} {
		if len(pattern) > 127 || !isPlainWord(pattern, "*?[]") {
			report("match", "%q may contain only letters, digits, '.', '-', '_' and the wildcards *, ? and []", pattern)
		}
	}
}

func (b Bond) validateFields(report reportFunc) {
	p := b.Parameters
	if len(b.Interfaces) == 0 {
		report("interfaces", "must name at least one ethernet")
	}
	switch {
	case p.Mode != BondLACP && p.Mode != BondActiveBackup:
		report("parameters.mode", "must be %s (LACP) or %s, not %q", BondLACP, BondActiveBackup, p.Mode)
	case p.Mode != BondLACP && (p.LACPRate != "" || p.MinLinks != 0):
		report("parameters", "lacp-rate and min-links need the mode %s; remove them", BondLACP)
	case p.Primary != "" && (p.Mode != BondActiveBackup || !slices.Contains(b.Interfaces, p.Primary)):
		report("parameters.primary", "must be one of the interfaces of an %s bond", BondActiveBackup)
	}
	checkChoice(p.LACPRate, "parameters.lacp-rate", report, "slow", "fast")
	checkChoice(p.TransmitHashPolicy, "parameters.transmit-hash-policy", report, "layer2", "layer2+3", "layer3+4", "encap2+3", "encap3+4")
	checkRange(p.MIIMonitorInterval, 0, 60_000, "parameters.mii-monitor-interval", report)
	checkRange(p.UpDelay, 0, 600_000, "parameters.up-delay", report)
	checkRange(p.DownDelay, 0, 600_000, "parameters.down-delay", report)
	checkRange(cmp.Or(p.GratuitousARP, p.GratuitiousARP), 0, 255, "parameters.gratuitous-arp", report)
	checkRange(p.MinLinks, 0, 64, "parameters.min-links", report)
}

func isHostAddress(a netip.Addr) bool {
	return (a.IsGlobalUnicast() || a.IsLinkLocalUnicast() || a.IsLoopback()) && a.Zone() == "" && !a.Is4In6()
}

// isPlainWord reports whether s has only letters, digits, dots, hyphens, underscores and the
// characters in extra. Such a word is safe in a configuration file.
func isPlainWord(s, extra string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool {
		return (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') && !strings.ContainsRune(".-_"+extra, r)
	})
}

func checkLinkName(name, field string, report reportFunc) {
	if name == "" || len(name) > 15 || !isPlainWord(name, "") || name[0] == '-' || name[0] == '.' || strings.Trim(name, "0123456789") == "" || slices.Contains([]string{"lo", "all", "default"}, name) {
		report(field, "%q is not a valid name for an interface: use at most 15 letters, digits, dots, hyphens and underscores", name)
	}
}

func checkMAC(mac, field string, report reportFunc) {
	parts := strings.Split(strings.ToLower(mac), ":")
	invalid := func(p string) bool { return len(p) != 2 || strings.Trim(p, "0123456789abcdef") != "" }
	if mac != "" && (len(parts) != 6 || slices.ContainsFunc(parts, invalid) || strings.ContainsAny(parts[0][1:], "13579bdf")) {
		report(field, "%q must be a unicast MAC address, such as 52:54:00:12:34:56", mac)
	}
}

func checkRange(value, least, most int, field string, report reportFunc) {
	if value < least || value > most {
		report(field, "%d must be from %d to %d", value, least, most)
	}
}

func checkChoice(value, field string, report reportFunc, choices ...string) {
	if value != "" && !slices.Contains(choices, value) {
		report(field, "must be %s, not %q", strings.Join(choices, " or "), value)
	}
}
