package resource

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api/strictjson"
)

// maxLinks is the maximum number of interfaces in a network.
const maxLinks = 512

// Validate returns every validation error in n, joined with errors.Join, or nil.
func (n *Network) Validate() error {
	var errs []error
	n.validate(scope{}, func(field, format string, args ...any) {
		errs = append(errs, fmt.Errorf("%s: %s", field, fmt.Sprintf(format, args...)))
	})
	return errors.Join(errs...)
}

func (n *Network) validate(_ scope, report reportFunc) { n.check(checker{report, report}, nil) }

// A checker receives the validation errors of a network, in two classes.
type checker struct {
	// invalid reports a setting that netplan refuses, or that cannot work.
	invalid reportFunc
	// unsupported reports a setting that works with netplan, but that the agent cannot apply or verify.
	unsupported reportFunc
}

// in returns a checker for the fields below path.
func (c checker) in(path string) checker {
	below := func(report reportFunc) reportFunc {
		return func(field, format string, args ...any) { report(strictjson.Join(path, field), format, args...) }
	}
	return checker{below(c.invalid), below(c.unsupported)}
}

// A claimFunc reserves something that must be unique in the network, such as "the name eth0", for
// the interface being validated. The last argument describes the thing to reserve. If that thing is
// already reserved, the function reports an error for the given field.
type claimFunc func(report reportFunc, field, what string)

// check validates n. otherIDs names interfaces that are defined outside n, such as the tunnels of a
// NetworkFile. The bonds, bridges and VLANs of n may refer to them.
func (n *Network) check(c checker, otherIDs []string) {
	if n.Version != 0 && n.Version != 2 {
		c.invalid("version", "must be 2, not %d; convert the file to netplan's form", n.Version)
		return
	}
	checkChoice(n.Renderer, "renderer", c.invalid, "networkd", "NetworkManager")
	links := n.Links()
	if len(links) == 0 || len(links) > maxLinks {
		c.invalid("ethernets", "a network must have from 1 to %d interfaces, but has %d", maxLinks, len(links))
		return
	}

	byID := map[string]Link{}
	for _, id := range otherIDs {
		byID[id] = Link{ID: id, Type: "interface"}
	}
	for _, l := range links {
		byID[l.ID] = l
	}

	claimedBy := map[string]string{} // which interface has each name, address, VLAN tag and NIC
	for _, l := range links {
		c := c.in(l.Path())
		claim := func(report reportFunc, field, what string) {
			if other, taken := claimedBy[what]; taken {
				report(field, "%s already has %s", other, what)
			}
			claimedBy[what] = l.Type + " " + l.ID
		}
		claim(c.invalid, "", "the name "+l.ID)
		l.validateSettings(c, claim)
		l.checkLower(byID, c)
		if l.Type != LinkEthernet {
			checkLinkName(l.ID, "", c.invalid)
		}
		switch l.Type {
		case LinkEthernet:
			if e := n.Ethernets[l.ID]; n.IsLoopback(l.ID) && e.SetName == "" {
				l.checkLoopback(c)
			} else {
				e.validateFields(l.ID, c, claim)
			}
		case LinkBond:
			n.Bonds[l.ID].validateFields(c)
		case LinkVLAN:
			v := n.VLANs[l.ID]
			checkRange(v.ID, 1, 4094, "id", c.invalid)
			claim(c.invalid, "id", fmt.Sprintf("VLAN %d on %s", v.ID, v.Link))
		case LinkBridge:
			if p := n.Bridges[l.ID].Parameters; p != nil && p.ForwardDelay != nil {
				checkRange(*p.ForwardDelay, 0, 30, "parameters.forward-delay", c.invalid)
			}
		}
	}
}

// lowerTypes lists what each type of interface can be built on.
var lowerTypes = map[string][]string{
	LinkBond:   {LinkEthernet},
	LinkVLAN:   {LinkEthernet, LinkBond, LinkBridge},
	LinkBridge: {LinkEthernet, LinkBond, LinkVLAN},
}

// checkLower validates the interfaces that l is built on.
func (l Link) checkLower(byID map[string]Link, c checker) {
	field := "interfaces"
	if l.Type == LinkVLAN {
		field = "link"
	}
	for i, id := range l.Lower {
		lower, declared := byID[id]
		hasOtherMaster := l.Type != LinkVLAN && lower.Master != l.ID
		isVLANOnBondMember := l.Type == LinkVLAN && byID[lower.Master].Type == LinkBond
		switch {
		case !declared:
			c.invalid(field, "%q is not declared; add it, for example under ethernets", id)
		case slices.Index(l.Lower, id) < i:
			c.invalid(field, "%s is listed twice", id)
		case isBuiltOn(byID, id, l.ID, map[string]bool{}):
			c.invalid(field, "%s is itself built on %s", id, l.ID)
		case !slices.Contains(lowerTypes[l.Type], lower.Type):
			c.unsupported(field, "a %s on the %s %s is not supported", l.Type, lower.Type, id)
		case hasOtherMaster || isVLANOnBondMember:
			c.invalid(field, "%s is a member of %s; use that instead", id, lower.Master)
		case l.Type == LinkVLAN && lower.MTU != 0 && l.MTU > lower.MTU:
			c.invalid("mtu", "%d is more than the MTU of %s; set that too", l.MTU, id)
		case l.Type != LinkBond && l.MTU > max(lower.MTU, 1500): // Ethernet's default MTU
			c.unsupported("mtu", "%d is more than the MTU of %s; set that too", l.MTU, id)
		case l.Type == LinkBond && lower.MTU != 0 && lower.MTU != l.MTU:
			c.unsupported("mtu", "must be %d like that of its member %s, because a bond sets its members' MTU", lower.MTU, id)
		}
	}
}

// isBuiltOn reports whether the interface with the ID upper is built on the one with the ID lower,
// as a bond is on its members, directly or through other interfaces. The map seen collects the
// visited IDs, so that a cycle ends the search.
func isBuiltOn(byID map[string]Link, upper, lower string, seen map[string]bool) bool {
	if seen[upper] {
		return false
	}
	seen[upper] = true
	return slices.ContainsFunc(byID[upper].Lower, func(id string) bool { return id == lower || isBuiltOn(byID, id, lower, seen) })
}

// validateSettings validates the LinkSettings of l, which every type of interface has.
func (l Link) validateSettings(c checker, claim claimFunc) {
	if l.MTU != 0 {
		checkRange(l.MTU, 576, 65535, "mtu", c.invalid)
	}
	checkMAC(l.MACAddress, "macaddress", c)
	ns := cmp.Or(l.Nameservers, new(Nameservers))
	staticSettings := len(l.Addresses) + len(l.AllRoutes()) + len(l.RoutingPolicy) + len(ns.Addresses) + len(ns.Search)
	if l.Master != "" && (staticSettings > 0 || l.usesDHCP()) {
		c.unsupported("addresses", "a member of %s cannot have addresses, routes, name servers or DHCP; "+
			"move them to %[1]s", l.Master)
	}
	l.validateAutomatic(c)
	for i, a := range l.Addresses {
		field := fmt.Sprintf("addresses[%d]", i)
		p, _ := netip.ParsePrefix(a) // invalid text yields the zero prefix, which has no host address
		switch {
		case !isHostAddress(p.Addr()) || p.Bits() == 0:
			c.invalid(field, "%q must be a unicast address with a prefix length, such as 192.0.2.10/24 or 2001:db8::10/64", a)
		case p.Addr().Is6() && l.MTU != 0 && l.MTU < 1280:
			c.invalid("mtu", "IPv6 needs at least 1280")
		case !p.Addr().IsLinkLocalUnicast():
			claim(c.unsupported, field, "the address "+p.Addr().String())
		}
	}
	if a, _ := netip.ParseAddr(l.Gateway4); l.Gateway4 != "" && !(a.Is4() && isHostAddress(a)) {
		c.invalid("gateway4", "%q is not an IPv4 address", l.Gateway4)
	}
	if a, _ := netip.ParseAddr(l.Gateway6); l.Gateway6 != "" && !(a.Is6() && isHostAddress(a)) {
		c.invalid("gateway6", "%q is not an IPv6 address", l.Gateway6)
	}
	for i, r := range l.Routes {
		r.canonical().validateFields(c.in(fmt.Sprintf("routes[%d]", i)).invalid)
	}
	for i, r := range l.RoutingPolicy {
		r.validateFields(c.in(fmt.Sprintf("routing-policy[%d]", i)).invalid)
	}
	for _, s := range ns.Addresses {
		if _, ok := parseAddress(s); !ok {
			c.invalid("nameservers.addresses", "%q is not an IP address", s)
		}
	}
	for _, s := range ns.Search {
		// A leading tilde marks a routing domain, whose queries go to this interface's name servers.
		if !isDomainName(strings.TrimPrefix(s, "~")) {
			c.invalid("nameservers.search", "%q is not a domain name", s)
		}
	}
}

func (s *LinkSettings) usesDHCP() bool { return bool(s.DHCP4 || s.DHCP6) }

// validateAutomatic validates the settings of DHCP, router advertisements and link-local addresses.
func (s *LinkSettings) validateAutomatic(c checker) {
	checkChoice(s.DHCPIdentifier, "dhcp-identifier", c.invalid, "mac", "duid")
	s.DHCP4Overrides.validateFields(c.in("dhcp4-overrides").invalid)
	s.DHCP6Overrides.validateFields(c.in("dhcp6-overrides").invalid)
	if s.DHCP4 && s.DHCP6 && s.DHCP4Overrides.options() != s.DHCP6Overrides.options() {
		c.invalid("dhcp6-overrides", "must equal dhcp4-overrides, as netplan requires when dhcp4 and dhcp6 are both on")
	}
	for _, version := range s.LinkLocal {
		// checkChoice accepts "", so replace an empty entry with a word that it rejects.
		checkChoice(cmp.Or(version, "nothing"), "link-local", c.invalid, "ipv4", "ipv6")
	}
	needsIPv6LinkLocal := bool(s.DHCP6 || (s.AcceptRA != nil && *s.AcceptRA))
	if needsIPv6LinkLocal && !s.HasIPv6LinkLocal() {
		c.unsupported("link-local", "must include ipv6, or dhcp6 and accept-ra have no effect")
	}
}

func (o DHCPOverrides) validateFields(report reportFunc) {
	checkChoice(string(o.UseDomains), "use-domains", report, "true", "false", "route")
	checkRange(o.options().RouteMetric, 0, math.MaxInt32, "route-metric", report)
	if o.Hostname != "" && !isDomainName(o.Hostname) {
		report("hostname", "%q is not a host name", o.Hostname)
	}
}

// validateFields validates a route in canonical form.
func (r Route) validateFields(report reportFunc) {
	to := parseNetworkOrHost(r.To)
	isEmptyOrSameVersion := func(address string) bool {
		a, _ := netip.ParseAddr(address)
		return address == "" || (isHostAddress(a) && a.Is4() == to.Addr().Is4())
	}
	switch {
	case r.To == "default": // Route.canonical leaves "default" only if both Via and From are empty
		report("via", "a default route needs a gateway; for one without, write 0.0.0.0/0 or ::/0")
	case !to.IsValid():
		report("to", "%q must be default, an address or a network, such as 192.0.2.0/24", r.To)
	case r.Via == "" && (r.Scope == ScopeGlobal || bool(r.OnLink)):
		report("via", "the route to %s needs a gateway, because it has on-link or the scope global", r.To)
	case !isEmptyOrSameVersion(r.Via):
		report("via", "%q must be an address of the same IP version as %s", r.Via, r.To)
	case !isEmptyOrSameVersion(r.From):
		report("from", "%q must be one of the machine's addresses, without a prefix length, and of the same IP "+
			"version as %s; to route by source, use routing-policy", r.From, r.To)
	}
	checkChoice(r.Scope, "scope", report, ScopeGlobal, ScopeLink, ScopeHost)
	checkRange(r.Metric, 0, math.MaxInt32, "metric", report)
	checkRange(r.Table, 0, math.MaxInt32, "table", report)
	checkRange(r.MTU, 0, 65520, "mtu", report)
}

func (r RoutingRule) validateFields(report reportFunc) {
	const form = "%q must be an address or a network, such as 192.0.2.0/24"
	switch {
	case r.From == "" && r.To == "":
		report("from", "a rule needs from or to; for all sources, write 0.0.0.0/0 or ::/0")
	case r.From != "" && !parseNetworkOrHost(r.From).IsValid():
		report("from", form, r.From)
	case r.To != "" && !parseNetworkOrHost(r.To).IsValid():
		report("to", form, r.To)
	case r.From != "" && r.To != "" && isIPv6(r.From) != isIPv6(r.To):
		report("to", "%s must be of the same IP version as %s", r.To, r.From)
	}
	if r.Priority != nil {
		checkRange(*r.Priority, 0, math.MaxInt32, "priority", report)
	}
	checkRange(r.Table, 0, math.MaxInt32, "table", report)
	checkRange(r.Mark, 0, math.MaxInt32, "mark", report)
	checkRange(r.TypeOfService, 0, 255, "type-of-service", report)
}

func (l Link) checkLoopback(c checker) {
	hasHardwareSettings := l.MTU != 0 || l.MACAddress != ""
	if l.Master != "" || hasHardwareSettings || l.usesDHCP() {
		c.unsupported("", "the loopback interface cannot have DHCP, mtu or macaddress, or be a member")
	}
	if !isPlainWord(l.ID, "") {
		c.invalid("", "an ID may contain only letters, digits, dots, hyphens and underscores")
	}
}

func (e Ethernet) validateFields(id string, c checker, claim claimFunc) {
	m := e.Match
	if m == nil {
		checkLinkName(id, "", c.invalid)
		if e.SetName != "" {
			c.invalid("set-name", "needs match.macaddress")
		}
		return
	}
	// With a match, the ID need not be a valid interface name, but it becomes part of file names.
	if id == "" || len(id) > 64 || !isPlainWord(id, "") {
		c.invalid("", "an ID may have at most 64 letters, digits, dots, hyphens and underscores")
	}
	if e.SetName != "" {
		checkLinkName(e.SetName, "set-name", c.invalid)
		if m.MACAddress == "" {
			c.unsupported("set-name", "needs match.macaddress, so that it names exactly one NIC")
		} else if e.SetName != id {
			claim(c.invalid, "set-name", "the name "+e.SetName)
		}
	}
	if *m == (NICMatch{}) {
		c.unsupported("match", "must have name, macaddress or driver")
	}
	checkMAC(m.MACAddress, "match.macaddress", c)
	if m.MACAddress != "" {
		claim(c.unsupported, "match.macaddress", "the NIC "+strings.ToLower(m.MACAddress))
	}
	for _, pattern := range []string{m.Name, m.Driver} {
		report := c.invalid
		// systemd-networkd also accepts space-separated lists and negation with "!". Report a pattern
		// that uses those as unsupported rather than invalid.
		if isPlainWord(pattern, "*?[]! ") {
			report = c.unsupported
		}
		if len(pattern) > 127 || !isPlainWord(pattern, "*?[]") {
			report("match", "%q may contain only letters, digits, '.', '-', '_' and the wildcards *, ? and []", pattern)
		}
	}
}

func (b Bond) validateFields(c checker) {
	if len(b.Interfaces) == 0 {
		c.unsupported("interfaces", "must name at least one ethernet")
	}
	c = c.in("parameters")
	p, report := b.Parameters, c.invalid
	if p.Mode == "balance-tcp" || p.Mode == "balance-slb" {
		c.unsupported("mode", "%s needs Open vSwitch, which is not supported", p.Mode)
	} else {
		checkChoice(p.Mode, "mode", report,
			BondLACP, BondActiveBackup, "balance-rr", "balance-xor", "balance-tlb", "balance-alb", "broadcast")
	}
	if p.Primary != "" && !slices.Contains(b.Interfaces, p.Primary) {
		report("primary", "must be one of the bond's interfaces")
	}
	miiInterval := *cmp.Or(p.MIIMonitorInterval, new(Milliseconds))
	modeAllowsARP := !slices.Contains([]string{BondLACP, "balance-tlb", "balance-alb"}, p.Mode)
	canMonitorByARP := modeAllowsARP && miiInterval == 0 && len(p.ARPIPTargets) > 0
	if p.ARPInterval != 0 && !canMonitorByARP {
		c.unsupported("arp-interval", "needs arp-ip-targets, and excludes mii-monitor-interval and the modes %s, "+
			"balance-tlb and balance-alb", BondLACP)
	}
	for _, target := range p.ARPIPTargets {
		if a, _ := netip.ParseAddr(target); !a.Is4() {
			report("arp-ip-targets", "%q is not an IPv4 address", target)
		}
	}
	checkChoice(p.ARPValidate, "arp-validate", report, "none", "active", "backup", "all")
	checkChoice(p.PrimaryReselectPolicy, "primary-reselect-policy", report, "always", "better", "failure")
	checkChoice(p.LACPRate, "lacp-rate", report, "slow", "fast")
	checkChoice(p.ADSelect, "ad-select", report, "stable", "bandwidth", "count")
	checkChoice(p.TransmitHashPolicy, "transmit-hash-policy", report,
		"layer2", "layer2+3", "layer3+4", "encap2+3", "encap3+4")
	checkRange(miiInterval, 0, 60_000, "mii-monitor-interval", report)
	checkRange(p.ARPInterval, 0, 60_000, "arp-interval", report)
	checkRange(p.UpDelay, 0, 600_000, "up-delay", report)
	checkRange(p.DownDelay, 0, 600_000, "down-delay", report)
	checkRange(cmp.Or(p.GratuitousARP, p.GratuitiousARP), 0, 255, "gratuitous-arp", report)
	checkRange(p.MinLinks, 0, 64, "min-links", report)
}

func isDomainName(s string) bool { return s != "" && len(s) <= 253 && isPlainWord(s, "") }

// isHostAddress reports whether a is a unicast address that can be assigned to an interface.
func isHostAddress(a netip.Addr) bool {
	isUnicast := a.IsGlobalUnicast() || a.IsLinkLocalUnicast() || a.IsLoopback()
	return isUnicast && a.Zone() == "" && !a.Is4In6()
}

// isPlainWord reports whether s has only letters, digits, dots, hyphens, underscores and the
// characters in extra. Such a word is safe in a configuration file.
func isPlainWord(s, extra string) bool { return consistsOf(s, letters+digits+".-_"+extra) }

// linkName is the pattern of an interface's name. The kernel allows 15 bytes.
var linkName = namePattern{letters + digits + "_", ".-", 1, 15}

// IsLinkName reports whether an interface can have this name. The name has at most 15 letters,
// digits, dots, hyphens and underscores, starts with neither a dot nor a hyphen, and is neither a
// number nor a name that Linux reserves.
func IsLinkName(name string) bool {
	isReserved := slices.Contains([]string{Loopback, "all", "default"}, name)
	return linkName.matches(name) && !consistsOf(name, digits) && !isReserved
}

func checkLinkName(name, field string, report reportFunc) {
	if !IsLinkName(name) {
		report(field, "%q is not a valid name for an interface: use at most 15 letters, digits, dots, hyphens and underscores", name)
	}
}

// macPolicies are the words that netplan accepts in place of a MAC address in an interface's
// macaddress setting.
var macPolicies = []string{"permanent", "random", "stable", "stable-ssid", "preserve"}

// isHardwareAddress reports whether text consists of the given number of octets, each written as
// two lowercase hexadecimal digits and separated by colons.
func isHardwareAddress(text string, octets int) bool {
	parts := strings.Split(text, ":")
	isInvalid := func(part string) bool { return len(part) != 2 || !consistsOf(part, hexDigits) }
	return len(parts) == octets && !slices.ContainsFunc(parts, isInvalid)
}

// isUnicastMAC reports whether mac is a lowercase Ethernet address whose first octet is even. An odd
// first octet marks a multicast address.
func isUnicastMAC(mac string) bool {
	return isHardwareAddress(mac, 6) && consistsOf(mac[1:2], "02468ace")
}

// checkMAC validates an optional MAC address, which may be in upper or lower case.
func checkMAC(mac, field string, c checker) {
	const infiniBandOctets = 20
	switch lower := strings.ToLower(mac); {
	case mac == "":
	case isHardwareAddress(lower, infiniBandOctets):
		c.unsupported(field, "InfiniBand is not supported")
	case field == "macaddress" && slices.Contains(macPolicies, mac):
		c.unsupported(field, "%q is not supported; write the address, or leave the key out", mac)
	case !isUnicastMAC(lower):
		c.invalid(field, "%q must be a unicast MAC address, such as 52:54:00:12:34:56", mac)
	}
}

func checkRange[T ~int](value, least, most T, field string, report reportFunc) {
	if value < least || value > most {
		report(field, "%d must be from %d to %d", value, least, most)
	}
}

// checkChoice reports an error unless value is empty or one of the choices.
func checkChoice(value, field string, report reportFunc, choices ...string) {
	if value != "" && !slices.Contains(choices, value) {
		report(field, "must be %s, not %q", strings.Join(choices, " or "), value)
	}
}
