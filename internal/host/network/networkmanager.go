package network

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// networkManager configures NetworkManager, which Red Hat's distributions use. muster's profiles
// have the highest priority, so cloud-init's profiles need not be removed.
var networkManager = manager{
	unit:     "NetworkManager.service",
	prefix:   "/etc/NetworkManager/system-connections/muster-",
	mode:     0o600, // NetworkManager ignores a profile that others can read
	allFiles: []string{"/etc/NetworkManager/system-connections/*", "/run/NetworkManager/system-connections/*"},
	check:    checkProfiles,
	render:   renderProfiles,
	activate: activateProfiles,
}

const profileSuffix = ".nmconnection"

// checkProfiles returns an error that lists the settings in n that NetworkManager would silently ignore.
func checkProfiles(n *resource.Network) error {
	var lacks []string
	for _, l := range n.Links() {
		refuse := func(when bool, what string) {
			if when {
				lacks = append(lacks, l.Path()+what)
			}
		}
		refuse(n.IsLoopback(l.ID), " (the loopback interface)")
		refuse(l.HasIPv4LinkLocal(), ".link-local with ipv4")
		refuse(!l.HasIPv6LinkLocal() && len(ofVersion(l.Addresses, true)) > 0,
			".link-local without ipv6, beside IPv6 addresses")
		if o := l.DHCP(); l.DHCP4 || l.DHCP6 {
			overrides := ".dhcp6-overrides"
			if l.DHCP4 {
				overrides = ".dhcp4-overrides"
			}
			refuse(!o.UseMTU && l.MTU == 0 && bool(l.DHCP4), overrides+".use-mtu without mtu")
			refuse(!o.UseNTP, overrides+".use-ntp")
			refuse(o.UseDomains != "" && string(o.UseDomains) != fmt.Sprint(o.UseDNS),
				overrides+".use-domains unlike use-dns")
		}
		const without = " on an interface without an address of that IP version"
		isOff := func(ipv6 bool) bool { return ipMethod(l, ipv6) == "disabled" }
		refuse(slices.ContainsFunc(l.Routes, func(r resource.Route) bool { return isOff(r.IsIPv6()) }),
			".routes"+without)
		refuse(slices.ContainsFunc(l.RoutingPolicy, func(r resource.RoutingRule) bool { return isOff(r.IsIPv6()) }),
			".routing-policy"+without)
	}
	if len(lacks) == 0 {
		return nil
	}
	return fmt.Errorf("cannot configure the network: this machine runs NetworkManager, with which these are "+
		"not supported: %s; remove them, or use systemd-networkd", strings.Join(lacks, ", "))
}

// activateProfiles makes NetworkManager reload its profiles, and activates muster's profile on each interface
// that changes. Otherwise the active profiles would stay in use until the next boot. Failures to activate are
// ignored, because a profile that cannot start yet, for example without a carrier, starts by itself later.
func activateProfiles(h *Host, r *record) error {
	if err := h.do("nmcli", "connection", "reload"); err != nil {
		return err
	}
	if r == nil {
		return nil // muster's profiles were removed
	}
	k, err := h.readKernel()
	if err != nil {
		return err
	}
	links := r.Network.Links()
	// activate brings up an interface, and then its members and the VLANs on it. Those go down with it.
	var activate func(l resource.Link, isDue bool)
	activate = func(l resource.Link, isDue bool) {
		isDue = isDue || !r.undisturbed[l.ID]
		// Without a short wait, the kernel could still show the previous profile's addresses when it is read back.
		up := []string{"nmcli", "--wait", "2", "connection", "up", "uuid", profileUUID(l.ID)}
		switch {
		case !isDue:
		case l.Type == resource.LinkEthernet:
			for _, d := range k.devices(r.Network, l.ID) {
				_ = h.do(append(up, "ifname", d.name)...)
			}
		default:
			_ = h.do(up...)
		}
		for _, other := range links {
			follows := other.Master
			if other.Type == resource.LinkVLAN {
				follows = other.Lower[0]
			}
			if follows == l.ID {
				activate(other, isDue)
			}
		}
	}
	for _, l := range links {
		if l.Master == "" && l.Type != resource.LinkVLAN {
			activate(l, false)
		}
	}
	return nil
}

// profileUUID derives a stable UUID for the profile of the interface id.
func profileUUID(id string) string {
	b := sha256.Sum256([]byte("muster network " + id))
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:16])
}

func renderProfiles(r *record) map[string]string {
	files := map[string]string{}
	for _, l := range r.Network.Links() {
		files[l.ID+profileSuffix] = profile(r, l)
	}
	return files
}

// profile returns a file in the format of nm-settings-keyfile(5).
func profile(r *record, l resource.Link) string {
	n := r.Network
	f := newINIFile()
	f.section("connection")
	f.set("id", "muster-"+l.ID)
	f.set("uuid", profileUUID(l.ID))
	f.set("type", l.Type)
	f.set("autoconnect-priority", 999)
	f.set("autoconnect-retries", "0") // 0 means to retry forever
	if l.Type == resource.LinkEthernet {
		f.set("multi-connect", 3) // 3 lets the profile be active on every NIC that matches
	} else {
		f.set("interface-name", l.ID)
	}
	if _, inBond := n.Bonds[l.Master]; inBond {
		f.set("slave-type", resource.LinkBond)
	} else if l.Master != "" {
		f.set("slave-type", resource.LinkBridge)
	}
	f.set("master", l.Master)
	m := n.MatchOf(l.ID)
	f.section("ethernet")
	f.set("mac-address", m.MACAddress)
	f.set("cloned-mac-address", r.MACs[l.ID])
	f.set("mtu", l.MTU)
	switch l.Type {
	case resource.LinkEthernet:
		f.section("match")
		f.set("interface-name", m.Name)
		f.set("driver", m.Driver)
	case resource.LinkBond:
		writeBond(f, r, n.Bonds[l.ID].Parameters)
	case resource.LinkVLAN:
		f.section("vlan")
		f.set("id", n.VLANs[l.ID].ID)
		if name, isNIC := r.NICs[l.Lower[0]]; isNIC {
			f.set("parent", name)
		} else {
			f.set("parent", l.Lower[0])
		}
	case resource.LinkBridge:
		f.section("bridge")
		f.set("stp", new(hasSTP(n, l.ID)))
		f.set("forward-delay", new(forwardDelay(n, l.ID)))
	}
	if l.Master == "" {
		writeIP(f, n, l, false)
		writeIP(f, n, l, true)
	}
	if bool(l.DHCP4 || l.DHCP6) && !l.DHCP().UseHostname {
		f.section("hostname")
		f.set("from-dhcp", "false")
	}
	return f.String()
}

// writeBond writes the section [bond]. It leaves out the options that do not apply to the bond's mode, because
// NetworkManager would refuse a profile that has them.
func writeBond(f *iniFile, r *record, p resource.BondParameters) {
	f.section("bond")
	f.set("mode", p.EffectiveMode())
	f.set("miimon", p.MIIMonitorInterval)
	if p.MIIMonitorInterval != nil && *p.MIIMonitorInterval != 0 {
		f.set("updelay", p.UpDelay)
		f.set("downdelay", p.DownDelay)
	}
	if p.ARPInterval != 0 {
		f.set("arp_interval", p.ARPInterval)
		f.set("arp_ip_target", strings.Join(p.ARPIPTargets, ","))
		f.set("arp_validate", p.ARPValidate)
	}
	if p.Mode == resource.BondLACP {
		f.set("lacp_rate", p.LACPRate)
		f.set("min_links", p.MinLinks)
	}
	if slices.Contains([]string{resource.BondActiveBackup, "balance-tlb", "balance-alb"}, p.Mode) {
		f.set("primary", r.NICs[p.Primary])
	}
	f.set("primary_reselect", p.PrimaryReselectPolicy)
	f.set("ad_select", p.ADSelect)
	f.set("xmit_hash_policy", p.TransmitHashPolicy)
	f.set("num_grat_arp", p.GratuitousARP)
}

// ofVersion returns the addresses of one IP version.
func ofVersion(all []string, ipv6 bool) []string {
	return slices.DeleteFunc(slices.Clone(all), func(a string) bool { return strings.Contains(a, ":") != ipv6 })
}

// ipMethod returns NetworkManager's "method" by which the interface gets its addresses of one IP version.
func ipMethod(l resource.Link, ipv6 bool) string {
	isStatic := len(ofVersion(l.Addresses, ipv6)) > 0
	if !ipv6 {
		switch {
		case bool(l.DHCP4):
			return "auto"
		case isStatic:
			return "manual"
		}
		return "disabled"
	}
	switch {
	case !l.HasIPv6LinkLocal():
		return "disabled"
	case l.AcceptRA != nil && bool(*l.AcceptRA), l.AcceptRA == nil && bool(l.DHCP6):
		return "auto"
	case bool(l.DHCP6):
		return "dhcp"
	case isStatic:
		return "manual"
	case l.AcceptRA == nil && (bool(l.DHCP4) || len(l.Addresses) > 0):
		// Accept router advertisements by default only if the interface has IPv4 too. Otherwise NetworkManager
		// would take the interface down when no advertisement gives it an address.
		return "auto"
	}
	return "link-local"
}

// writeIP writes the section for one IP version. It spells out systemd-networkd's defaults, so that
// a declared network behaves the same under NetworkManager as under systemd-networkd.
func writeIP(f *iniFile, n *resource.Network, l resource.Link, ipv6 bool) {
	method := ipMethod(l, ipv6)
	section, usesDHCP := "ipv4", bool(l.DHCP4)
	if ipv6 {
		section, usesDHCP = "ipv6", bool(l.DHCP6)
	}
	f.section(section)
	f.set("method", method)
	if method == "disabled" {
		return
	}
	if ipv6 {
		f.set("addr-gen-mode", "eui64")
		privacy := "0" // no temporary addresses
		if l.IPv6Privacy {
			privacy = "2" // prefer temporary addresses
		}
		f.set("ip6-privacy", privacy)
	}
	o := l.DHCP()
	isAutomatic := method == "auto" || method == "dhcp"
	if isAutomatic && bool(l.DHCP4 || l.DHCP6) {
		// NetworkManager's default metric would depend on the type of the interface.
		f.set("route-metric", &o.RouteMetric)
	}
	if usesDHCP && !ipv6 {
		f.set("dhcp-client-id", l.DHCPIdentifier)
		f.set("ignore-auto-routes", !o.UseRoutes)
	}
	if usesDHCP {
		f.set("ignore-auto-dns", !o.UseDNS)
		f.turnOffUnless(o.SendHostname, "dhcp-send-hostname")
		f.set("dhcp-hostname", o.Hostname)
	}
	for i, a := range ofVersion(l.Addresses, ipv6) {
		f.set(fmt.Sprint("address", i+1), a)
	}
	routes := slices.DeleteFunc(l.AllRoutes(), func(r resource.Route) bool { return r.IsIPv6() != ipv6 })
	for i, route := range routes {
		key := fmt.Sprint("route", i+1)
		f.set(key, fmt.Sprintf("%s,%s,%d", route.To, route.Via, route.EffectiveMetric()))
		f.set(key+"_options", routeOptions(route))
	}
	for i, rule := range prioritizedRules(n, l.ID, ipv6) {
		f.set(fmt.Sprint("routing-rule", i+1), rule.String())
	}
	if ns := l.Nameservers; ns != nil && method != "link-local" {
		f.set("dns", strings.Join(ofVersion(ns.Addresses, ipv6), ";"))
		f.set("dns-search", strings.Join(ns.Search, ";"))
	}
}

func routeOptions(r resource.Route) string {
	var all []string
	add := func(when bool, key string, value any) {
		if when {
			all = append(all, fmt.Sprintf("%s=%v", key, value))
		}
	}
	add(bool(r.OnLink), "onlink", true)
	add(r.MTU != 0, "mtu", r.MTU)
	add(r.Table != 0, "table", r.Table)
	add(r.From != "", "src", r.From)
	for number, name := range scopes {
		add(name == r.Scope && !r.IsIPv6(), "scope", int(number))
	}
	return strings.Join(all, ",")
}

// prioritizedRules returns an interface's routing policy rules of one IP version. NetworkManager requires a
// priority on every rule. A rule that declares none gets the number just below the lowest so far, as the
// kernel would give it. The numbering runs over the rules of all interfaces.
func prioritizedRules(n *resource.Network, id string, ipv6 bool) (own []resource.RoutingRule) {
	first := resource.Number(32766) // the priority of the kernel's rule for the main table
	for _, r := range allRules(n) {
		if r.Priority != nil && *r.Priority > 0 && r.IsIPv6() == ipv6 {
			first = min(first, *r.Priority)
		}
	}
	for _, l := range n.Links() {
		for _, r := range l.RoutingPolicy {
			if r.IsIPv6() != ipv6 {
				continue
			}
			if r.Priority == nil {
				first = max(first-1, 0)
				r.Priority = new(first)
			}
			if l.ID == id {
				own = append(own, r)
			}
		}
	}
	return own
}
