package network

import (
	"errors"
	"reflect"
	"strconv"

	"muster.internal/api/resource"
)

// resetLeftovers undoes what a network manager would leave behind when the configuration changes to r.
// The argument old is the previous configuration, or nil. A manager neither deletes nor reconfigures
// an existing bond or VLAN, and does not reset a NIC that it no longer manages. Failures are ignored,
// because the manager must run anyway and the result is verified.
func (h *Host) resetLeftovers(k kernel, old, r *record) {
	previous, n := networkOf(old), r.Network
	h.dropRules(k, previous, n)
	if r.manager() == &networkd {
		_ = h.keepForeign(k, previous, r)
	}

	for _, d := range k.interfaces {
		if k.isDisplaced(d, n) {
			h.ip("link", "delete", "dev", d.name)
		}
	}

	// Prepare the interfaces that n declares.
	declared := map[*device]resource.Link{}
	for _, l := range n.Links() {
		for _, d := range k.devices(n, l.ID) {
			declared[d] = l
			if l.Type != resource.LinkEthernet && k.mustRecreate(d, l, previous, n) {
				h.ip("link", "delete", "dev", d.name)
			} else {
				h.dropUndeclared(d, l, r.Kept)
			}
		}
	}

	// Undo the settings of the previous configuration that n no longer has.
	for _, l := range previous.Links() {
		for _, d := range k.devices(previous, l.ID) {
			next, stays := declared[d]
			if !stays && d.isVirtual() {
				h.ip("link", "delete", "dev", d.name)
				continue
			}
			if l.Master != next.Master {
				h.ip("link", "set", "dev", d.name, "nomaster")
			}
			lostLeaseMTU := l.UsesLeaseMTU() && !next.UsesLeaseMTU() && d.mtu != ethernetMTU
			if (l.MTU != 0 || lostLeaseMTU) && next.MTU == 0 {
				h.ip("link", "set", "dev", d.name, "mtu", strconv.Itoa(ethernetMTU))
			}
			// With another identifier, the DHCP server sees a new client, which must not use the old lease.
			if l.DHCP4 && (l.DHCPIdentifier != next.DHCPIdentifier || l.MACAddress != next.MACAddress) {
				h.ip("-4", "address", "flush", "dev", d.name, "dynamic")
			}
			// Turn STP off now, because the kernel refuses a short forward delay while STP is on.
			if hasSTP(previous, l.ID) && !hasSTP(n, l.ID) {
				h.ip("link", "set", "dev", d.name, "type", "bridge", "stp_state", "0")
			}
			if !stays {
				h.ip("route", "flush", "dev", d.name, "table", "all", "proto", "static")
				h.ip("-6", "route", "flush", "dev", d.name, "table", "all", "proto", "static")
				h.ip("address", "flush", "dev", d.name, "scope", "global")
			}
		}
	}
}

// restoreMACs gives a NIC its former MAC address back if the previous configuration, old, declared a
// macaddress for it and the new one, n, does not. Call it after activating the network manager.
// Otherwise the manager would apply the previous configuration again when the link comes back up.
func (h *Host) restoreMACs(k kernel, old *record, n *resource.Network) (err error) {
	if old == nil {
		return nil
	}
	getsNewMAC := map[*device]bool{} // n declares an address for the NIC, or puts the NIC into a bond
	for _, l := range n.Links() {
		_, inBond := n.Bonds[l.Master]
		for _, d := range k.devices(n, l.ID) {
			getsNewMAC[d] = l.MACAddress != "" || inBond
		}
	}
	for id, e := range old.Network.Ethernets {
		for _, d := range k.devices(old.Network, id) {
			mac := old.FormerMACs[d.name]
			if e.MACAddress == "" || getsNewMAC[d] || mac == "" {
				continue
			}
			if err := h.do("ip", "link", "set", "dev", d.name, "address", mac); err == nil {
				continue
			}
			// Some drivers change the address only while the link is down.
			h.ip("link", "set", "dev", d.name, "down")
			err = errors.Join(err, h.do("ip", "link", "set", "dev", d.name, "address", mac))
			h.ip("link", "set", "dev", d.name, "up")
		}
	}
	return err
}

// ip runs ip(8), and ignores a failure.
func (h *Host) ip(args ...string) { _, _ = h.Run(append([]string{"ip"}, args...)...) }

const ethernetMTU = 1500

// mustRecreate reports whether the virtual interface d must be deleted and created again to match l,
// its declaration in the new configuration n. An existing bridge is always changed in place, which
// keeps its virtual machines connected.
func (k kernel) mustRecreate(d *device, l resource.Link, previous, n *resource.Network) bool {
	want := n.State()
	differs := func(property string) bool {
		value := want[resource.LinkField(l.ID, property)]
		return value != "" && value != k.property(n, l, d, property)
	}
	switch {
	case d.kind != l.Type:
		return true
	case l.Type == resource.LinkBond:
		return !reflect.DeepEqual(previous.Bonds[l.ID].Parameters, n.Bonds[l.ID].Parameters) || differs(resource.LinkMode)
	case l.Type == resource.LinkVLAN:
		before, after := previous.VLANs[l.ID], n.VLANs[l.ID]
		hasMoved := before.ID != after.ID || before.Link != after.Link
		hasNewSettings := before.MTU != after.MTU || before.MACAddress != after.MACAddress
		return hasMoved || hasNewSettings || differs(resource.LinkTag)
	}
	return false
}
