package network

import (
	"cmp"
	"fmt"
	"strings"

	"muster.internal/api/resource"
)

// networkd configures systemd-networkd, which muster's image uses, and so does netplan on
// servers. networkd takes the first file that matches an interface, so muster's files override
// netplan's and the boot NIC's without changing them. A netplan file would be merged with
// cloud-init's instead.
var networkd = manager{
	unit:   "systemd-networkd.service",
	prefix: networkdPrefix,
	mode:   0o644,
	render: renderNetworkd,
	// A reload would leave VLANs on a recreated bond missing.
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

// set writes a key, unless its value is the zero value.
func (f *iniFile) set(key string, value any) {
	if value != "" && value != 0 && value != false {
		fmt.Fprintf(f, "%s=%v\n", key, value)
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
		f.set("Mode", p.Mode)
		fmt.Fprintf(f, "MIIMonitorSec=%dms\nUpDelaySec=%dms\nDownDelaySec=%dms\n", p.MIIMonitorInterval, p.UpDelay, p.DownDelay)
		f.set("LACPTransmitRate", p.LACPRate)
		f.set("TransmitHashPolicy", p.TransmitHashPolicy)
		f.set("MinLinks", p.MinLinks)
		f.set("GratuitousARP", p.GratuitousARP)
	case resource.LinkVLAN:
		f.section("VLAN")
		f.set("Id", n.VLANs[l.ID].ID)
	case resource.LinkBridge:
		p := n.Bridges[l.ID].Parameters
		f.section("Bridge")
		f.set("STP", resource.YesNo(bool(*p.STP)))
		fmt.Fprintf(f, "ForwardDelaySec=%d\n", *cmp.Or(p.ForwardDelay, new(defaultForwardDelay)))
	}
	return f.String()
}

// defaultForwardDelay is the kernel's, in seconds. It is written out so that removing a declared
// delay restores it.
const defaultForwardDelay = 15

func networkFile(r *record, l resource.Link) string {
	n, f := r.Network, newINIFile()
	f.section("Match")
	if l.Type == resource.LinkEthernet {
		m := matchOf(n, l.ID)
		f.set("Name", m.Name)
		f.set("PermanentMACAddress", m.MACAddress)
		f.set("Driver", m.Driver)
		f.set("Type", "ether")
	} else {
		f.set("Name", l.ID)
	}
	bond, inBond := n.Bonds[l.Master]
	f.section("Link")
	f.set("MACAddress", r.MACs[l.ID])
	f.set("MTUBytes", l.MTU)
	if inBond || bool(l.Optional || len(l.Addresses) == 0 && !l.DHCP4 && !l.DHCP6) {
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
	if l.Master != "" || l.LacksIPv6() {
		f.set("LinkLocalAddressing", "no")
	}
	if l.Master != "" {
		return f.String()
	}
	f.set("DHCP", map[[2]resource.Flag]string{{true, true}: "yes", {true, false}: "ipv4", {false, true}: "ipv6"}[[2]resource.Flag{l.DHCP4, l.DHCP6}])
	if l.AcceptRA != nil {
		f.set("IPv6AcceptRA", resource.YesNo(bool(*l.AcceptRA)))
	}
	for _, a := range l.Addresses {
		f.set("Address", a)
	}
	if ns := l.Nameservers; ns != nil {
		f.set("DNS", strings.Join(ns.Addresses, " "))
		f.set("Domains", strings.Join(ns.Search, " "))
	}
	if l.DHCP4 {
		f.section("DHCPv4")
		f.set("ClientIdentifier", "mac") // as the boot firmware does
	}
	for _, route := range l.Routes {
		f.section("Route")
		f.set("Destination", route.To)
		f.set("Gateway", route.Via)
		f.set("GatewayOnLink", bool(route.OnLink))
		f.set("Metric", route.Metric)
		f.set("Table", route.Table)
	}
	return f.String()
}
