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
	origin origin
}

// An origin is what added a route.
type origin int

const (
	fromOther origin = iota // the kernel, a router advertisement or a routing daemon
	fromStatic
	fromDHCP
)

// is reports whether r is the declared route. IPv6 has no scopes.
func (r route) is(declared resource.Route) bool {
	return r.To == declared.To && r.Via == declared.Via && r.From == declared.From && r.MTU == declared.MTU &&
		r.Metric == declared.EffectiveMetric() && isSameTable(r.Table, declared.Table) &&
		(r.IsIPv6() || r.EffectiveScope() == declared.EffectiveScope())
}

// defies reports whether r is from DHCPv4, and should not exist with these options.
func (r route) defies(o resource.DHCPOptions) bool {
	return r.origin == fromDHCP && !r.IsIPv6() && (!o.UseRoutes || r.Metric != o.RouteMetric)
}

func isSameTable(a, b resource.Number) bool {
	return cmp.Or(a, resource.MainTable) == cmp.Or(b, resource.MainTable)
}

// isRule reports whether a rule in the kernel is the declared one.
func isRule(r, declared resource.RoutingRule) bool {
	anywhere := anywhere(declared.IsIPv6())
	return r.From == cmp.Or(declared.From, anywhere) && r.To == cmp.Or(declared.To, anywhere) &&
		r.Mark == declared.Mark && r.TypeOfService == declared.TypeOfService && isSameTable(r.Table, declared.Table) &&
		(declared.Priority == nil || *r.Priority == *declared.Priority)
}

// anywhere returns the prefix of all addresses.
func anywhere(ipv6 bool) string {
	if ipv6 {
		return "::/0"
	}
	return "0.0.0.0/0"
}

// A kernel is the state of the network at one time.
type kernel struct {
	interfaces []*device
	rules      []resource.RoutingRule // each with From, To and Priority
}

// findRule returns the kernel's form of a declared rule.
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

// devices returns the interfaces that the ID stands for in n.
func (k kernel) devices(n *resource.Network, id string) (all []*device) {
	if _, isEthernet := n.Ethernets[id]; !isEthernet {
		if d := k.named(id); d != nil && d.isVirtual() {
			all = append(all, d)
		}
		return all
	}
	m := n.MatchOf(id)
	matches := func(pattern string, names ...string) bool {
		return pattern == "" || slices.ContainsFunc(names, func(name string) bool { is, _ := path.Match(pattern, name); return is })
	}
	for _, d := range k.interfaces {
		isCandidate := d.isNIC() || n.IsLoopback(id)
		if isCandidate && matches(m.Name, append(d.altNames, d.name)...) && matches(m.Driver, d.driver) &&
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
		} else if !d.carrier {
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

// leaseRoutes describes the first route from DHCPv4 that does not follow the options or, if all do, the options.
func (d *device) leaseRoutes(o resource.DHCPOptions) string {
	for _, r := range d.routes {
		if r.defies(o) && !strings.HasSuffix(r.To, "/32") { // networkd adds routes to name servers in any case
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

// generatedMACs returns, by name, the MAC address of each bond and bridge that has an IPv4 address but
// no NIC's MAC address, like those that netplan creates.
func (k kernel) generatedMACs() map[string]string {
	all, addressed := map[string]string{}, k.addressedMACs()
	for _, d := range k.interfaces {
		isInherited := slices.ContainsFunc(k.interfaces,
			func(o *device) bool { return o.isNIC() && o.permanentMAC == d.mac })
		if d.isVirtual() && d.kind != resource.LinkVLAN && slices.Contains(addressed, d.mac) && !isInherited {
			all[d.name] = d.mac
		}
	}
	return all
}

// inheritedMAC returns the address for an interface of r: the declared one, the one that it had, or that
// of a NIC below it. It prefers a NIC in r.Addressed, which the DHCP server knows, to the first.
func (k kernel) inheritedMAC(r *record, id string) string {
	n := r.Network
	links := n.Links()
	l := links[slices.IndexFunc(links, func(l resource.Link) bool { return l.ID == id })]
	if mac := cmp.Or(l.MACAddress, r.FormerMACs[id]); mac != "" {
		return mac
	}
	var all []string
	for _, d := range k.devices(n, id) {
		if l.Type == resource.LinkEthernet {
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
