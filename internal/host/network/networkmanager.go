package network

import (
	"crypto/sha256"
	"fmt"
	"strings"

	"muster.internal/api/resource"
)

// networkManager configures NetworkManager, which Red Hat's distributions use. muster's profiles
// have the highest priority, so those of cloud-init can stay.
var networkManager = manager{
	unit:     "NetworkManager.service",
	prefix:   "/etc/NetworkManager/system-connections/muster-",
	mode:     0o600, // it ignores a profile that others can read
	render:   renderProfiles,
	activate: activateProfiles,
}

// activateProfiles replaces the active profile of each interface, which a higher priority alone
// does only at boot. One that cannot start yet, as without a carrier, starts by itself later.
func activateProfiles(h *Host, r *record) error {
	if err := h.do("nmcli", "connection", "reload"); err != nil || r == nil {
		return err
	}
	k, err := h.readKernel()
	if err != nil {
		return err
	}
	var activate func(l resource.Link)
	links := r.Network.Links()
	activate = func(l resource.Link) { // a master goes before its members, and a link before its VLANs
		up := []string{"nmcli", "--wait", "0", "connection", "up", "uuid", profileUUID(l.ID)}
		if l.Type != resource.LinkEthernet {
			_ = h.do(up...)
		}
		for _, d := range k.devices(r.Network, l.ID) {
			if l.Type == resource.LinkEthernet {
				_ = h.do(append(up, "ifname", d.name)...)
			}
		}
		for _, o := range links {
			if o.Master == l.ID && o.Type != resource.LinkVLAN || o.Type == resource.LinkVLAN && o.Lower[0] == l.ID {
				activate(o)
			}
		}
	}
	for _, l := range links {
		if l.Master == "" && l.Type != resource.LinkVLAN {
			activate(l)
		}
	}
	return nil
}

func profileUUID(id string) string {
	b := sha256.Sum256([]byte("muster network " + id))
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:16])
}

func renderProfiles(r *record) map[string]string {
	files := map[string]string{}
	for _, l := range r.Network.Links() {
		files[l.ID+".nmconnection"] = profile(r, l)
	}
	return files
}

// profile returns a file in the format of nm-settings-keyfile(5).
func profile(r *record, l resource.Link) string {
	n, f := r.Network, newINIFile()
	f.section("connection")
	f.set("id", "muster-"+l.ID)
	f.set("uuid", profileUUID(l.ID))
	f.set("type", l.Type)
	f.set("autoconnect-priority", 999)
	f.set("autoconnect-retries", "0") // forever
	if l.Type == resource.LinkEthernet {
		f.set("multi-connect", 3) // on every NIC that matches
	} else {
		f.set("interface-name", l.ID)
	}
	if _, inBond := n.Bonds[l.Master]; inBond {
		f.set("slave-type", resource.LinkBond)
	} else if l.Master != "" {
		f.set("slave-type", resource.LinkBridge)
	}
	f.set("master", l.Master)
	m := matchOf(n, l.ID)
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
		p := n.Bonds[l.ID].Parameters
		f.section("bond")
		f.set("mode", p.Mode)
		f.set("miimon", p.MIIMonitorInterval)
		f.set("updelay", p.UpDelay)
		f.set("downdelay", p.DownDelay)
		f.set("lacp_rate", p.LACPRate)
		f.set("xmit_hash_policy", p.TransmitHashPolicy)
		f.set("min_links", p.MinLinks)
		f.set("num_grat_arp", p.GratuitousARP)
		f.set("primary", r.NICs[p.Primary])
	case resource.LinkVLAN:
		f.section("vlan")
		f.set("id", n.VLANs[l.ID].ID)
		if name, isNIC := r.NICs[l.Lower[0]]; isNIC {
			f.set("parent", name)
		} else {
			f.set("parent", l.Lower[0])
		}
	case resource.LinkBridge:
		p := n.Bridges[l.ID].Parameters
		f.section("bridge")
		f.set("stp", fmt.Sprint(*p.STP))
		if p.ForwardDelay != nil {
			f.set("forward-delay", fmt.Sprint(*p.ForwardDelay))
		}
	}
	if l.Master == "" {
		writeIP(f, l, false)
		writeIP(f, l, true)
	}
	return f.String()
}

// writeIP writes the section for one IP version.
func writeIP(f *iniFile, l resource.Link, ipv6 bool) {
	own := func(all []string) (of []string) {
		for _, a := range all {
			if strings.Contains(a, ":") == ipv6 {
				of = append(of, a)
			}
		}
		return of
	}
	addresses, method := own(l.Addresses), "disabled"
	dhcp4, dhcp6 := bool(l.DHCP4), bool(l.DHCP6)
	switch {
	case ipv6 && l.LacksIPv6():
	case !ipv6 && dhcp4, ipv6 && (l.AcceptRA == nil && (dhcp6 || len(addresses) == 0) || l.AcceptRA != nil && bool(*l.AcceptRA)):
		method = "auto"
	case ipv6 && dhcp6:
		method = "dhcp"
	case len(addresses) > 0:
		method = "manual"
	case ipv6:
		method = "link-local"
	}
	if ipv6 && method == "auto" && l.AcceptRA == nil && !dhcp6 && !dhcp4 && len(l.Addresses) == 0 {
		method = "link-local" // otherwise it would take the interface down for lack of any address
	}
	f.section(map[bool]string{false: "ipv4", true: "ipv6"}[ipv6])
	f.set("method", method)
	if !ipv6 && dhcp4 {
		f.set("dhcp-client-id", "mac") // as the boot firmware does
	}
	for i, a := range addresses {
		f.set(fmt.Sprint("address", i+1), a)
	}
	for i, route := range l.Routes {
		if len(own([]string{route.To})) == 0 {
			continue
		}
		key, text, options := fmt.Sprint("route", i+1), route.To+","+route.Via, []string{}
		if route.Metric != 0 {
			text += fmt.Sprint(",", route.Metric)
		}
		if route.OnLink {
			options = append(options, "onlink=true")
		}
		if route.Table != 0 {
			options = append(options, fmt.Sprint("table=", route.Table))
		}
		f.set(key, strings.TrimSuffix(text, ","))
		f.set(key+"_options", strings.Join(options, ","))
	}
	if ns := l.Nameservers; ns != nil && method != "disabled" && method != "link-local" {
		f.set("dns", strings.Join(own(ns.Addresses), ";"))
		f.set("dns-search", strings.Join(ns.Search, ";"))
	}
}
