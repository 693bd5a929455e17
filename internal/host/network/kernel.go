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
	index        int
	altNames     []string
	kind         string // the type of a virtual interface, such as bond or veth; "" for a physical one
	isEthernet   bool
	broadcast    bool // it is neither a tunnel nor the loopback interface
	up, carrier  bool
	mtu          int
	master       string
	mac          string
	permanentMAC string // equals mac if the interface has no permanent address
	driver       string

	bondMode   string
	hasPartner bool // a bond has an LACP partner
	vlanID     int
	parent     string // the interface that a VLAN is on

	addresses []address
	routes    []route
}

type address struct {
	netip.Prefix
	dynamic   bool // the address expires, because it comes from DHCP or a router advertisement
	duplicate bool // duplicate address detection has found it on another machine
}

// A route is one next hop of a route in the kernel.
type route struct {
	resource.Route
	origin origin
}

// An origin is what added a route.
type origin int

const (
	fromOther origin = iota // the kernel or a routing daemon
	fromStatic
	fromDHCP
	fromRA // a router advertisement
)

// matches reports whether the kernel's route r is the declared route.
func (r route) matches(declared resource.Route) bool {
	samePath := r.To == declared.To && r.Via == declared.Via && r.From == declared.From
	sameOptions := r.MTU == declared.MTU && r.Metric == declared.EffectiveMetric() && isSameTable(r.Table, declared.Table)
	sameScope := r.IsIPv6() || r.EffectiveScope() == declared.EffectiveScope() // IPv6 routes have no scope
	return samePath && sameOptions && sameScope
}

// violates reports whether r is a route from DHCPv4 that the options forbid, or that has the wrong metric.
func (r route) violates(o resource.DHCPOptions) bool {
	if r.origin != fromDHCP || r.IsIPv6() {
		return false
	}
	return !o.UseRoutes || r.Metric != o.RouteMetric
}

func isSameTable(a, b resource.Number) bool {
	return cmp.Or(a, resource.MainTable) == cmp.Or(b, resource.MainTable)
}

// isRule reports whether the kernel's routing policy rule r matches the declared rule.
func isRule(r, declared resource.RoutingRule) bool {
	anywhere := anywhere(declared.IsIPv6())
	sameAddresses := r.From == cmp.Or(declared.From, anywhere) && r.To == cmp.Or(declared.To, anywhere)
	sameMarks := r.Mark == declared.Mark && r.TypeOfService == declared.TypeOfService
	if !sameAddresses || !sameMarks || !isSameTable(r.Table, declared.Table) {
		return false
	}
	return declared.Priority == nil || *r.Priority == *declared.Priority
}

// anywhere returns the prefix of all addresses.
func anywhere(ipv6 bool) string {
	if ipv6 {
		return "::/0"
	}
	return "0.0.0.0/0"
}

// A kernel is a snapshot of the kernel's network state.
type kernel struct {
	interfaces []*device
	rules      []resource.RoutingRule // From, To and Priority are always set
}

// findRule returns the kernel's form of a declared rule, and whether the kernel has that rule.
func (k kernel) findRule(declared resource.RoutingRule) (resource.RoutingRule, bool) {
	for _, r := range k.rules {
		if isRule(r, declared) {
			return r, true
		}
	}
	return declared, false
}

func (k kernel) named(name string) *device {
	if i := slices.IndexFunc(k.interfaces, func(d *device) bool { return d.name == name }); i >= 0 {
		return k.interfaces[i]
	}
	return nil
}

// isVirtual reports whether d is of a type that a network resource can create.
func (d *device) isVirtual() bool {
	return d.kind == resource.LinkBond || d.kind == resource.LinkVLAN || d.kind == resource.LinkBridge
}

func (d *device) isNIC() bool { return d.isEthernet && !d.isVirtual() }

// devices returns the kernel's interfaces for the interface that n declares under id. A bond, VLAN or bridge
// is found by its name. An Ethernet interface is found by its match patterns, which can select several NICs.
func (k kernel) devices(n *resource.Network, id string) (all []*device) {
	if _, isEthernet := n.Ethernets[id]; !isEthernet {
		if d := k.named(id); d != nil && d.isVirtual() {
			all = append(all, d)
		}
		return all
	}
	m := n.MatchOf(id)
	matches := func(pattern string, names ...string) bool {
		return pattern == "" || slices.ContainsFunc(names, func(name string) bool {
			ok, _ := path.Match(pattern, name)
			return ok
		})
	}
	for _, d := range k.interfaces {
		if !d.isNIC() && !n.IsLoopback(id) {
			continue
		}
		if matches(m.Name, append(d.altNames, d.name)...) && matches(m.Driver, d.driver) &&
			matches(strings.ToLower(m.MACAddress), d.permanentMAC) {
			all = append(all, d)
		}
	}
	return all
}

// describeNICs lists the NICs for an error message.
func (k kernel) describeNICs() string {
	var all []string
	for _, d := range k.interfaces {
		// Leave out virtual interfaces, such as the veth and tap devices of containers and virtual machines.
		if d.isNIC() && d.kind == "" {
			otherNames := append(slices.Clone(d.altNames), d.permanentMAC)
			all = append(all, fmt.Sprintf("%s (%s)", d.name, strings.Join(otherNames, ", ")))
		}
	}
	return cmp.Or(strings.Join(all, ", "), "none")
}

// The values in a resource.State for an interface that does not exist, and for one that has no carrier.
const (
	missing   = "missing"
	noCarrier = "no carrier"
)

// state returns the kernel's actual value for each interface property that n declares. If a declared Ethernet
// interface matches several NICs, it returns the first of their values that differs from the declared one.
func (k kernel) state(n *resource.Network) resource.State {
	want := n.State()
	actual := resource.State{resource.FieldType: string(resource.KindNetwork)}
	for _, l := range n.Links() {
		all := k.devices(n, l.ID)
		for _, property := range properties {
			field := resource.LinkField(l.ID, property)
			if want[field] == "" {
				continue
			}
			actual[field] = missing
			for _, d := range all {
				actual[field] = k.property(n, l, d, property)
				if actual[field] != want[field] {
					break
				}
			}
		}
	}
	return actual
}

// properties lists the properties of an interface that are compared with its declaration, in the order in which
// verify reports differences.
var properties = []string{
	resource.LinkState, resource.LinkMTU, resource.LinkMAC, resource.LinkAddresses, resource.LinkRoutes,
	resource.LinkLease, resource.LinkRules, resource.LinkLeaseRoutes,
	resource.LinkMaster, resource.LinkMode, resource.LinkPartner, resource.LinkTag,
}

// property returns a property of d, which is declared as l. It ignores addresses, routes and rules that
// are not declared, because other programs add their own.
func (k kernel) property(n *resource.Network, l resource.Link, d *device, property string) string {
	var found []string
	switch property {
	case resource.LinkState:
		if !d.up {
			return "down"
		}
		if !d.carrier {
			return noCarrier
		}
		return resource.LinkUp
	case resource.LinkMTU:
		return strconv.Itoa(d.mtu)
	case resource.LinkMAC:
		return d.mac
	case resource.LinkMaster:
		return d.master
	case resource.LinkMode:
		return d.bondMode
	case resource.LinkPartner:
		// A bond has a carrier even if the switch does not answer LACP, so check for an LACP partner.
		return resource.YesNo(d.hasPartner)
	case resource.LinkTag:
		// The declaration refers to the VLAN's parent by an ID, which may differ from the parent's name in the
		// kernel. If the actual parent is the declared one, use that ID, so that the two values compare equal.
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
	case resource.LinkLeaseRoutes:
		return d.leaseRoutes(l.DHCP())
	case resource.LinkRules:
		for _, r := range l.RoutingPolicy {
			if _, exists := k.findRule(r); exists {
				found = append(found, r.String())
			}
		}
	case resource.LinkAddresses:
		for _, text := range l.Addresses {
			p, _ := netip.ParsePrefix(text) // the declaration was validated
			for _, a := range d.addresses {
				if a.Prefix == p && !a.duplicate {
					found = append(found, p.String())
					break
				}
			}
		}
	case resource.LinkRoutes:
		for _, r := range l.AllRoutes() {
			if slices.ContainsFunc(d.routes, func(o route) bool { return o.matches(r) }) {
				found = append(found, r.String())
			}
		}
	}
	return strings.Join(found, ", ")
}

// leaseRoutes returns the actual value of the property LinkLeaseRoutes, which says whether routes from DHCPv4
// are used, and with which metric. If such a route violates the options o, the result describes the first one
// that does. Otherwise the result equals the declared value.
func (d *device) leaseRoutes(o resource.DHCPOptions) string {
	for _, r := range d.routes {
		// Ignore host routes, because networkd adds routes to name servers regardless of the options.
		if r.violates(o) && !strings.HasSuffix(r.To, "/32") {
			return resource.LeaseRoutes(true, r.Metric)
		}
	}
	return resource.LeaseRoutes(o.UseRoutes, o.RouteMetric)
}

// addressedMACs returns the MAC addresses of the interfaces that have a routable IPv4 address.
func (k kernel) addressedMACs() (all []string) {
	for _, d := range k.interfaces {
		for _, a := range d.addresses {
			if d.isEthernet && a.Addr().Is4() && a.Addr().IsGlobalUnicast() {
				all = append(all, d.mac)
			}
		}
	}
	return all
}

// generatedMACs returns, by name, the MAC address of each bond and bridge that has an IPv4 address and
// whose MAC address is not inherited from a NIC. The bonds and bridges that netplan creates are like that.
func (k kernel) generatedMACs() map[string]string {
	all := map[string]string{}
	addressed := k.addressedMACs()
	for _, d := range k.interfaces {
		isInherited := slices.ContainsFunc(k.interfaces,
			func(o *device) bool { return o.isNIC() && o.permanentMAC == d.mac })
		isBondOrBridge := d.kind == resource.LinkBond || d.kind == resource.LinkBridge
		if isBondOrBridge && slices.Contains(addressed, d.mac) && !isInherited {
			all[d.name] = d.mac
		}
	}
	return all
}

// inheritedMAC chooses the MAC address for the interface id of r's network. In order of preference, that is
// the declared address, the address that the interface had before, or the address of a NIC below it. Among
// the NICs it prefers one that had an IP address before the agent first configured the network (r.Addressed),
// because the DHCP server knows that MAC address. Otherwise it takes the first NIC.
func (k kernel) inheritedMAC(r *record, id string) string {
	n := r.Network
	links := n.Links()
	l := links[slices.IndexFunc(links, func(l resource.Link) bool { return l.ID == id })]
	if mac := cmp.Or(l.MACAddress, r.FormerMACs[id]); mac != "" {
		return mac
	}
	var all []string
	if l.Type == resource.LinkEthernet {
		for _, d := range k.devices(n, id) {
			all = append(all, d.permanentMAC)
		}
	}
	slices.Sort(all)
	for _, lower := range l.Lower {
		all = append(all, k.inheritedMAC(r, lower))
	}
	if i := slices.IndexFunc(all, func(mac string) bool { return slices.Contains(r.Addressed, mac) }); i >= 0 {
		return all[i]
	}
	return cmp.Or(all...)
}
