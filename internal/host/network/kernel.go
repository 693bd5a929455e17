package network

import (
	"cmp"
	"fmt"
	"net/netip"
	"path"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
)

// A device is a network interface in the kernel.
type device struct {
	name         string
	altNames     []string
	kind         string // of a virtual interface, such as bond or veth
	isEthernet   bool
	up, carrier  bool
	mtu          int
	master       string
	mac          string
	permanentMAC string // the current one if it has no other
	driver       string

	bondMode   string
	hasPartner bool // a bond has an LACP partner
	vlanID     int
	parent     string // of a VLAN

	addresses []address
	routes    []route
}

type address struct {
	netip.Prefix
	dynamic   bool // it expires
	duplicate bool // another machine has it
}

// A route is one next hop of a route in the kernel.
type route struct {
	resource.Route
	static bool // not added by the kernel, DHCP or a routing daemon
}

// is reports whether r is the declared route. Without a metric, the network manager chooses one.
func (r route) is(declared resource.Route) bool {
	return r.To == declared.To && r.Via == declared.Via && (declared.Metric == 0 || r.Metric == declared.Metric) &&
		cmp.Or(r.Table, mainTable) == cmp.Or(declared.Table, mainTable)
}

// mainTable is the routing table that ip(8) and netplan do not name.
const mainTable = 254

// A kernel is the state of all interfaces at one time.
type kernel []*device

func (k kernel) named(name string) *device {
	if i := slices.IndexFunc(k, func(d *device) bool { return d.name == name }); i >= 0 {
		return k[i]
	}
	return nil
}

// isVirtual reports whether d is of a type that a network resource can create.
func (d *device) isVirtual() bool {
	return d.kind == resource.LinkBond || d.kind == resource.LinkVLAN || d.kind == resource.LinkBridge
}

func (d *device) isNIC() bool { return d.isEthernet && !d.isVirtual() }

// matchOf returns what selects the NICs of an ethernet.
func matchOf(n *resource.Network, id string) resource.NICMatch {
	if m := n.Ethernets[id].Match; m != nil {
		return *m
	}
	return resource.NICMatch{Name: id}
}

// devices returns the interfaces that the ID stands for in n.
func (k kernel) devices(n *resource.Network, id string) (all []*device) {
	if _, isEthernet := n.Ethernets[id]; !isEthernet {
		if d := k.named(id); d != nil && d.isVirtual() {
			all = append(all, d)
		}
		return all
	}
	m := matchOf(n, id)
	matches := func(pattern string, names ...string) bool {
		return pattern == "" || slices.ContainsFunc(names, func(name string) bool { is, _ := path.Match(pattern, name); return is })
	}
	for _, d := range k {
		if d.isNIC() && matches(m.Name, append(d.altNames, d.name)...) && matches(m.Driver, d.driver) && matches(strings.ToLower(m.MACAddress), d.permanentMAC) {
			all = append(all, d)
		}
	}
	return all
}

// describeNICs lists the NICs for an error message.
func (k kernel) describeNICs() string {
	var all []string
	for _, d := range k {
		if d.isNIC() && d.kind == "" { // not those of containers and guests
			all = append(all, fmt.Sprintf("%s (%s)", d.name, strings.Join(append(slices.Clone(d.altNames), d.permanentMAC), ", ")))
		}
	}
	return cmp.Or(strings.Join(all, ", "), "none")
}

// Values of a State that no configuration can remedy.
const (
	missing   = "missing"
	noCarrier = "no carrier"
)

// state returns the actual value of each interface's fields in n's desired state.
func (k kernel) state(n *resource.Network) resource.State {
	want, is := n.State(), resource.State{resource.FieldType: string(resource.KindNetwork)}
	for _, l := range n.Links() {
		all := k.devices(n, l.ID)
		for _, property := range properties {
			field := resource.LinkField(l.ID, property)
			if want[field] == "" {
				continue
			}
			is[field] = missing
			for _, d := range all {
				if is[field] = k.property(n, l, d, property); is[field] != want[field] {
					break
				}
			}
		}
	}
	return is
}

var properties = []string{resource.LinkState, resource.LinkMTU, resource.LinkAddresses, resource.LinkRoutes, resource.LinkLease,
	resource.LinkMaster, resource.LinkMode, resource.LinkPartner, resource.LinkTag}

// property returns a property of d, which is declared as l. It ignores addresses and routes that
// are not declared, because other programs add their own.
func (k kernel) property(n *resource.Network, l resource.Link, d *device, property string) string {
	var found []string
	switch property {
	case resource.LinkState:
		if !d.up {
			return "down"
		} else if !d.carrier {
			return noCarrier
		}
		return resource.LinkUp
	case resource.LinkMTU:
		return strconv.Itoa(d.mtu)
	case resource.LinkMaster:
		return d.master
	case resource.LinkMode:
		return d.bondMode
	case resource.LinkPartner: // a bond without a partner has a carrier too
		return resource.YesNo(d.hasPartner)
	case resource.LinkTag:
		parent := d.parent
		if slices.Contains(k.devices(n, l.Lower[0]), k.named(parent)) {
			parent = l.Lower[0]
		}
		return fmt.Sprintf("%d on %s", d.vlanID, parent)
	case resource.LinkLease:
		for _, a := range d.addresses {
			if a.dynamic && a.Addr().Is4() {
				return resource.Yes
			}
		}
		return resource.No
	case resource.LinkAddresses:
		for _, text := range l.Addresses {
			p, _ := netip.ParsePrefix(text) // validated
			for _, a := range d.addresses {
				if a.Prefix == p && !a.duplicate {
					found = append(found, p.String())
					break
				}
			}
		}
	case resource.LinkRoutes:
		for _, r := range l.AllRoutes() {
			if slices.ContainsFunc(d.routes, func(o route) bool { return o.is(r) }) {
				found = append(found, r.String())
			}
		}
	}
	return strings.Join(found, ", ")
}

// addressedMACs returns the MAC addresses of the interfaces that have a routable IPv4 address.
func (k kernel) addressedMACs() (all []string) {
	for _, d := range k {
		for _, a := range d.addresses {
			if a.Addr().Is4() && a.Addr().IsGlobalUnicast() {
				all = append(all, d.mac)
			}
		}
	}
	return all
}

// inheritedMAC returns the address for an interface: the declared one, or that of a NIC below it.
// It prefers a NIC in addressed, which the DHCP server knows, to the first.
func (k kernel) inheritedMAC(n *resource.Network, id string, addressed []string) string {
	links := n.Links()
	l := links[slices.IndexFunc(links, func(l resource.Link) bool { return l.ID == id })]
	if l.MACAddress != "" {
		return strings.ToLower(l.MACAddress)
	}
	var all []string
	for _, d := range k.devices(n, id) {
		if l.Type == resource.LinkEthernet {
			all = append(all, d.permanentMAC)
		}
	}
	slices.Sort(all)
	for _, lower := range l.Lower {
		all = append(all, k.inheritedMAC(n, lower, addressed))
	}
	if i := slices.IndexFunc(all, func(mac string) bool { return slices.Contains(addressed, mac) }); i >= 0 {
		return all[i]
	}
	return cmp.Or(all...)
}
