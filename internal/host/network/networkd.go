package network

import (
	"cmp"
	"fmt"
	"reflect"
	"strings"

	"muster.internal/api/resource"
)

// networkd configures systemd-networkd, which muster's image uses, and which netplan uses on servers.
// systemd-networkd takes the first file that matches an interface, so muster's files take precedence over
// netplan's files and over the file that configures the boot NIC, which all stay unchanged. muster writes no
// netplan configuration, because netplan would merge it with the configuration from cloud-init.
// TestSameAsNetplan compares muster's files with those that netplan generates.
var networkd = manager{
	unit:   "systemd-networkd.service",
	prefix: networkdPrefix,
	mode:   0o644,
	allFiles: []string{
		"/etc/systemd/network/*.network", "/etc/systemd/network/*.d/*.conf", "/run/systemd/network/*.network", "/usr/lib/systemd/network/*.network",
	},
	check:  func(*resource.Network) error { return nil },
	render: renderNetworkd,
	// Restart the service, because after a mere reload the VLANs on a recreated bond would stay missing.
	activate: func(h *Host, _ *record) error { return h.do("systemctl", "restart", "systemd-networkd.service") },
}

const networkdPrefix = "/etc/systemd/network/05-muster-"

// An iniFile is the text of a file with sections and keys.
type iniFile struct{ strings.Builder }

func newINIFile() *iniFile {
	f := new(iniFile)
	f.WriteString("# Written by muster-host from the node's network resource.\n")
	return f
}

func (f *iniFile) section(name string) { fmt.Fprintf(f, "\n[%s]\n", name) }

// set writes a key, unless its value is the zero value. For a pointer, it writes what that points to.
func (f *iniFile) set(key string, value any) {
	if v := reflect.ValueOf(value); !v.IsZero() {
		fmt.Fprintf(f, "%s=%v\n", key, reflect.Indirect(v))
	}
}

// turnOffUnless writes key=false unless isOn is true. It is for settings that are on by default.
func (f *iniFile) turnOffUnless(isOn bool, key string) {
	if !isOn {
		f.set(key, "false")
	}
}

func renderNetworkd(r *record) map[string]string {
	files := map[string]string{}
	for _, l := range r.Network.Links() {
		files[l.ID+".network"] = networkFile(r, l)
		if l.Type != resource.LinkEthernet {
			files[l.ID+".netdev"] = netdevFile(r.Network, l)
		}
	}
	return files
}

func netdevFile(n *resource.Network, l resource.Link) string {
	f := newINIFile()
	f.section("NetDev")
	f.set("Name", l.ID)
	f.set("Kind", l.Type)
	switch l.Type {
	case resource.LinkBond:
		p := n.Bonds[l.ID].Parameters
		f.section("Bond")
		f.set("Mode", p.EffectiveMode())
		fmt.Fprintf(f, "MIIMonitorSec=%dms\n", *cmp.Or(p.MIIMonitorInterval, new(resource.Milliseconds)))
		fmt.Fprintf(f, "UpDelaySec=%dms\nDownDelaySec=%dms\n", p.UpDelay, p.DownDelay)
		if p.ARPInterval != 0 {
			fmt.Fprintf(f, "ARPIntervalSec=%dms\n", p.ARPInterval)
		}
		f.set("ARPIPTargets", strings.Join(p.ARPIPTargets, " "))
		f.set("ARPValidate", p.ARPValidate)
		f.set("PrimaryReselectPolicy", p.PrimaryReselectPolicy)
		f.set("LACPTransmitRate", p.LACPRate)
		f.set("AdSelect", p.ADSelect)
		f.set("TransmitHashPolicy", p.TransmitHashPolicy)
		f.set("MinLinks", p.MinLinks)
		f.set("GratuitousARP", p.GratuitousARP)
	case resource.LinkVLAN:
		f.section("VLAN")
		f.set("Id", n.VLANs[l.ID].ID)
	case resource.LinkBridge:
		f.section("Bridge")
		f.set("STP", resource.YesNo(hasSTP(n, l.ID)))
		f.set("ForwardDelaySec", new(forwardDelay(n, l.ID)))
	}
	return f.String()
}

// hasSTP reports whether the ID is a bridge that runs the spanning tree protocol.
func hasSTP(n *resource.Network, id string) bool {
	p := n.Bridges[id].Parameters
	return p != nil && bool(*p.STP)
}

// forwardDelay returns the forward delay for a bridge. With STP, the kernel requires at least 2 seconds. If no
// delay is declared, it returns the kernel's default, so that removing a declared delay restores that default.
func forwardDelay(n *resource.Network, id string) resource.Seconds {
	delay := *cmp.Or(n.Bridges[id].Parameters.ForwardDelay, new(resource.Seconds(15)))
	if hasSTP(n, id) {
		return max(delay, 2)
	}
	return delay
}

// networkFile returns the .network file of systemd-networkd for one interface.
func networkFile(r *record, l resource.Link) string {
	n := r.Network
	f := newINIFile()
	f.section("Match")
	m := n.MatchOf(l.ID)
	f.set("Name", m.Name)
	f.set("PermanentMACAddress", m.MACAddress)
	f.set("Driver", m.Driver)
	if l.Type == resource.LinkEthernet && !n.IsLoopback(l.ID) {
		f.set("Type", "ether")
	}
	bond, inBond := n.Bonds[l.Master]
	f.section("Link")
	f.set("MACAddress", r.MACs[l.ID])
	f.set("MTUBytes", l.MTU)
	getsAddress := len(l.Addresses) > 0 || bool(l.DHCP4 || l.DHCP6)
	if inBond || bool(l.Optional) || !getsAddress {
		f.set("RequiredForOnline", "no")
	}
	f.section("Network")
	if inBond {
		f.set("Bond", l.Master)
		f.set("PrimarySlave", bond.Parameters.Primary == l.ID)
	} else {
		f.set("Bridge", l.Master)
	}
	for _, upper := range n.Links() {
		if upper.Type == resource.LinkVLAN && upper.Lower[0] == l.ID {
			f.set("VLAN", upper.ID)
		}
	}
	f.set("ConfigureWithoutCarrier", l.Type != resource.LinkEthernet)
	isMember := l.Master != "" // a member of a bond or bridge has no addresses of its own
	f.set("LinkLocalAddressing", ipVersions(!isMember && l.HasIPv4LinkLocal(), !isMember && l.HasIPv6LinkLocal()))
	if l.DHCP4 || l.DHCP6 {
		f.set("DHCP", ipVersions(bool(l.DHCP4), bool(l.DHCP6)))
	}
	f.set("IPv6AcceptRA", l.AcceptRA)
	f.set("IPv6PrivacyExtensions", l.IPv6Privacy)
	for _, a := range l.Addresses {
		f.set("Address", a)
	}
	if ns := l.Nameservers; ns != nil {
		f.set("DNS", strings.Join(ns.Addresses, " "))
		f.set("Domains", strings.Join(ns.Search, " "))
	}
	writeDHCP(f, l)
	writeRouting(f, l)
	return f.String()
}

// ipVersions returns networkd's word for a choice of IP versions.
func ipVersions(ipv4, ipv6 bool) string {
	switch {
	case ipv4 == ipv6:
		return resource.YesNo(ipv4)
	case ipv4:
		return "ipv4"
	}
	return "ipv6"
}

func writeDHCP(f *iniFile, l resource.Link) {
	if !l.DHCP4 && !l.DHCP6 {
		return
	}
	o := l.DHCP()
	// Use the section [DHCP], as netplan does. Unlike [DHCPv4], it also applies to DHCPv6 and to the routes from
	// IPv6 router advertisements.
	f.section("DHCP")
	f.set("ClientIdentifier", l.DHCPIdentifier)
	f.set("RouteMetric", &o.RouteMetric)
	f.set("UseMTU", &o.UseMTU)
	f.turnOffUnless(o.UseRoutes, "UseRoutes")
	f.turnOffUnless(o.UseDNS, "UseDNS")
	f.turnOffUnless(o.UseNTP, "UseNTP")
	f.turnOffUnless(o.UseHostname, "UseHostname")
	f.turnOffUnless(o.SendHostname, "SendHostname")
	f.set("UseDomains", o.UseDomains)
	f.set("Hostname", o.Hostname)
}

func writeRouting(f *iniFile, l resource.Link) {
	for _, route := range l.Routes {
		f.section("Route")
		f.set("Destination", route.To)
		f.set("Gateway", route.Via)
		f.set("PreferredSource", route.From)
		if scope := route.EffectiveScope(); scope != resource.ScopeGlobal && !route.IsIPv6() {
			f.set("Scope", scope)
		}
		f.set("GatewayOnLink", route.OnLink)
		f.set("Metric", route.Metric)
		f.set("Table", route.Table)
		f.set("MTUBytes", route.MTU)
	}
	for _, rule := range l.RoutingPolicy {
		f.section("RoutingPolicyRule")
		f.set("From", rule.From)
		f.set("To", rule.To)
		f.set("Table", rule.Table)
		f.set("Priority", rule.Priority)
		f.set("FirewallMark", rule.Mark)
		f.set("TypeOfService", rule.TypeOfService)
	}
}
