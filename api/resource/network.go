package resource

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"
)

// KindNetwork is the kind of a Network.
const KindNetwork Kind = "network"

// NetworkRef identifies the network resource. A machine has at most one.
const NetworkRef Ref = "network:host"

// NetworkConfirm is how long the agent has to reach the control plane again after it changes the
// network, before it reverts the change. It applies unless the declaration sets Confirm.
const NetworkConfirm = 2 * time.Minute

// A Network configures a machine's interfaces. It is a subset of netplan version 2, which is
// also cloud-init's network-config. Each field has the effect that it has with netplan's renderer
// for systemd-networkd, except as docs/reference/declarations.md describes. The key of each map is
// the interface's ID.
type Network struct {
	Version   Number              `json:"version,omitempty"`  // 2
	Renderer  string              `json:"renderer,omitempty"` // networkd or NetworkManager; it has no effect
	Ethernets map[string]Ethernet `json:"ethernets,omitempty"`
	Bonds     map[string]Bond     `json:"bonds,omitempty"`
	VLANs     map[string]VLAN     `json:"vlans,omitempty"`
	Bridges   map[string]Bridge   `json:"bridges,omitempty"`
}

// LinkSettings are the settings that every type of interface has.
type LinkSettings struct {
	Addresses      []string      `json:"addresses,omitempty"` // with prefix lengths
	DHCP4          Flag          `json:"dhcp4,omitempty"`
	DHCP6          Flag          `json:"dhcp6,omitempty"`
	DHCPIdentifier string        `json:"dhcp-identifier,omitempty"` // mac by default, or duid
	DHCP4Overrides DHCPOverrides `json:"dhcp4-overrides,omitzero"`
	DHCP6Overrides DHCPOverrides `json:"dhcp6-overrides,omitzero"`
	AcceptRA       *Flag         `json:"accept-ra,omitempty"`
	IPv6Privacy    Flag          `json:"ipv6-privacy,omitempty"`
	LinkLocal      []string      `json:"link-local,omitzero"` // ipv4 and ipv6; by default, ipv6
	Gateway4       string        `json:"gateway4,omitempty"`
	Gateway6       string        `json:"gateway6,omitempty"`
	Routes         []Route       `json:"routes,omitempty"`
	RoutingPolicy  []RoutingRule `json:"routing-policy,omitempty"`
	Nameservers    *Nameservers  `json:"nameservers,omitempty"`
	MACAddress     string        `json:"macaddress,omitempty"`
	MTU            Number        `json:"mtu,omitempty"`
	// Optional means that neither the machine's boot nor the agent waits for the interface to come up.
	Optional Flag `json:"optional,omitempty"`
}

// HasIPv4LinkLocal reports whether the interface gives itself an address in 169.254.0.0/16.
func (s *LinkSettings) HasIPv4LinkLocal() bool { return slices.Contains(s.LinkLocal, "ipv4") }

// HasIPv6LinkLocal reports whether the interface has an address in fe80::/64, which DHCPv6 and router
// advertisements need.
func (s *LinkSettings) HasIPv6LinkLocal() bool {
	return s.LinkLocal == nil || slices.Contains(s.LinkLocal, "ipv6")
}

// DHCPOverrides change what the DHCP client sends, and what it takes from a lease. Each flag is true
// by default.
type DHCPOverrides struct {
	UseDNS       *Flag     `json:"use-dns,omitempty"`
	UseNTP       *Flag     `json:"use-ntp,omitempty"`
	UseMTU       *Flag     `json:"use-mtu,omitempty"`
	UseRoutes    *Flag     `json:"use-routes,omitempty"`
	UseHostname  *Flag     `json:"use-hostname,omitempty"`
	SendHostname *Flag     `json:"send-hostname,omitempty"`
	UseDomains   DomainUse `json:"use-domains,omitempty"`
	Hostname     string    `json:"hostname,omitempty"`
	RouteMetric  *Number   `json:"route-metric,omitempty"` // 100 by default
}

// DHCPOptions are DHCPOverrides with netplan's defaults filled in.
type DHCPOptions struct {
	UseDNS, UseNTP, UseMTU, UseRoutes, UseHostname, SendHostname bool

	UseDomains  DomainUse // empty for the distribution's default
	Hostname    string
	RouteMetric Number
}

// options returns o with netplan's defaults filled in.
func (o DHCPOverrides) options() DHCPOptions {
	isOn := func(f *Flag) bool { return f == nil || bool(*f) }
	return DHCPOptions{
		UseDNS:       isOn(o.UseDNS),
		UseNTP:       isOn(o.UseNTP),
		UseMTU:       isOn(o.UseMTU),
		UseRoutes:    isOn(o.UseRoutes),
		UseHostname:  isOn(o.UseHostname),
		SendHostname: isOn(o.SendHostname),
		UseDomains:   o.UseDomains,
		Hostname:     o.Hostname,
		RouteMetric:  *cmp.Or(o.RouteMetric, new(Number(100))),
	}
}

// DHCP returns the options of the interface's DHCP client. If both DHCPv4 and DHCPv6 are on,
// validation requires their options to be equal, as netplan does.
func (s *LinkSettings) DHCP() DHCPOptions {
	if s.DHCP4 {
		return s.DHCP4Overrides.options()
	}
	return s.DHCP6Overrides.options()
}

// UsesLeaseMTU reports whether a DHCP server can set the interface's MTU.
func (s *LinkSettings) UsesLeaseMTU() bool { return bool(s.DHCP4) && s.DHCP().UseMTU && s.MTU == 0 }

// Nameservers are the DNS servers and search domains of an interface.
type Nameservers struct {
	Addresses []string `json:"addresses,omitempty"`
	Search    []string `json:"search,omitempty"`
}

// An Ethernet configures the NICs that Match selects or, if Match is nil, the NIC whose name is
// the Ethernet's key in Network.Ethernets.
type Ethernet struct {
	Match   *NICMatch `json:"match,omitempty"`
	SetName string    `json:"set-name,omitempty"`
	LinkSettings
}

// A NICMatch selects the NICs that match all of its non-empty fields.
type NICMatch struct {
	Name       string `json:"name,omitempty"`       // may contain * and ?
	MACAddress string `json:"macaddress,omitempty"` // the permanent address
	Driver     string `json:"driver,omitempty"`     // may contain * and ?
}

// Loopback is the name of the loopback interface, which netplan configures as an ethernet.
const Loopback = "lo"

// MatchOf returns the criteria that select the NICs of the ethernet with the given ID. If the
// ethernet has no Match, they select the NIC whose name equals the ID.
func (n *Network) MatchOf(id string) NICMatch {
	return *cmp.Or(n.Ethernets[id].Match, &NICMatch{Name: id})
}

// IsLoopback reports whether the ID stands for the loopback interface.
func (n *Network) IsLoopback(id string) bool { return n.MatchOf(id) == NICMatch{Name: Loopback} }

// A Bond joins ethernets into one link.
type Bond struct {
	Interfaces []string       `json:"interfaces,omitempty"`
	Parameters BondParameters `json:"parameters,omitzero"`
	LinkSettings
}

// The modes of a bond that muster treats specially.
const (
	BondLACP         = "802.3ad"
	BondActiveBackup = "active-backup"
)

// BondParameters are the options of the kernel's bonding driver. The driver ignores options that do
// not apply to the bond's mode.
type BondParameters struct {
	Mode                  string        `json:"mode,omitempty"` // see EffectiveMode
	MIIMonitorInterval    *Milliseconds `json:"mii-monitor-interval,omitempty"`
	UpDelay               Milliseconds  `json:"up-delay,omitempty"`
	DownDelay             Milliseconds  `json:"down-delay,omitempty"`
	ARPInterval           Milliseconds  `json:"arp-interval,omitempty"`
	ARPIPTargets          []string      `json:"arp-ip-targets,omitempty"`
	ARPValidate           string        `json:"arp-validate,omitempty"`
	Primary               string        `json:"primary,omitempty"`
	PrimaryReselectPolicy string        `json:"primary-reselect-policy,omitempty"`
	LACPRate              string        `json:"lacp-rate,omitempty"`
	ADSelect              string        `json:"ad-select,omitempty"`
	TransmitHashPolicy    string        `json:"transmit-hash-policy,omitempty"`
	MinLinks              Number        `json:"min-links,omitempty"`
	GratuitousARP         Number        `json:"gratuitous-arp,omitempty"`
	GratuitiousARP        Number        `json:"gratuitious-arp,omitempty"` // netplan's original spelling
}

// EffectiveMode returns Mode or the kernel's default.
func (p BondParameters) EffectiveMode() string { return cmp.Or(p.Mode, "balance-rr") }

// A VLAN is an 802.1Q interface on top of Link.
type VLAN struct {
	ID   Number `json:"id"`
	Link string `json:"link"`
	LinkSettings
}

// A Bridge switches frames between its interfaces and those of virtual machines.
type Bridge struct {
	Interfaces []string          `json:"interfaces,omitempty"`
	Parameters *BridgeParameters `json:"parameters,omitempty"`
	LinkSettings
}

// BridgeParameters configure the spanning tree protocol.
type BridgeParameters struct {
	STP          *Flag    `json:"stp,omitempty"` // as in netplan, the default is on only if the bridge has parameters
	ForwardDelay *Seconds `json:"forward-delay,omitempty"`
}

// The types of interface. Except for LinkEthernet, the kernel uses the same names for them.
const (
	LinkEthernet = "ethernet"
	LinkBond     = "bond"
	LinkVLAN     = "vlan"
	LinkBridge   = "bridge"
)

// A Link is an interface of any type, with its relations to the others.
type Link struct {
	ID, Type string
	Lower    []string // a bond's or bridge's members, or a VLAN's link
	Master   string   // the bond or bridge of which it is a member
	LinkSettings
}

// Path returns the path of the interface's entry in the JSON form of a Network, such as "bonds.bond0".
func (l Link) Path() string { return l.Type + "s." + l.ID }

// Links returns the interfaces, sorted by type and then by ID.
func (n *Network) Links() (all []Link) {
	for _, id := range slices.Sorted(maps.Keys(n.Ethernets)) {
		all = append(all, Link{ID: id, Type: LinkEthernet, LinkSettings: n.Ethernets[id].LinkSettings})
	}
	for _, id := range slices.Sorted(maps.Keys(n.Bonds)) {
		b := n.Bonds[id]
		all = append(all, Link{ID: id, Type: LinkBond, Lower: b.Interfaces, LinkSettings: b.LinkSettings})
	}
	for _, id := range slices.Sorted(maps.Keys(n.VLANs)) {
		v := n.VLANs[id]
		all = append(all, Link{ID: id, Type: LinkVLAN, Lower: []string{v.Link}, LinkSettings: v.LinkSettings})
	}
	for _, id := range slices.Sorted(maps.Keys(n.Bridges)) {
		b := n.Bridges[id]
		all = append(all, Link{ID: id, Type: LinkBridge, Lower: b.Interfaces, LinkSettings: b.LinkSettings})
	}
	// If several bonds or bridges list an interface, the first is its master. Validation reports the others.
	masters := map[string]string{}
	for _, l := range all {
		for _, id := range l.Lower {
			if l.Type != LinkVLAN && masters[id] == "" {
				masters[id] = l.ID
			}
		}
	}
	for i := range all {
		all[i].Master = masters[all[i].ID]
	}
	return all
}

func (*Network) traits() traits {
	return traits{
		kind: KindNetwork, keyField: "name",
		// Only the agent writes the network's configuration files. So when the resource is removed,
		// the files are deleted even if they already existed when the agent first applied it.
		removal:       removals{created: RemovalRemove, found: RemovalRemove},
		whyNotAdopted: "a network cannot be adopted; it overrides the machine's own configuration until it is removed",
	}
}

func (*Network) key() string             { return NetworkRef.Key() }
func (n *Network) cloneInto(r *Resource) { r.Network = n.Clone() }
func (*Network) eachSecret(visitFunc)    {}
func (*Network) stores() []Store         { return nil }

func (n *Network) desiredState(map[string]string) (State, error) { return n.State(), nil }

// Clone returns a deep copy.
func (n *Network) Clone() *Network {
	c := new(Network)
	_ = json.Unmarshal(n.encode(), c) // what was just encoded always decodes
	return c
}

func (n *Network) encode() []byte {
	text, _ := json.Marshal(n) // cannot fail for strings, numbers and booleans
	return text
}

// WithDefaults returns a copy of n in canonical form. It spells out every default on which muster,
// netplan and cloud-init disagree, so that all three configure the same network.
func (n *Network) WithDefaults() *Network {
	c := n.Clone()
	c.Version, c.Renderer = 2, ""
	updateEach(c.Bonds, func(b *Bond) {
		p := &b.Parameters
		if p.MIIMonitorInterval == nil && p.ARPInterval == 0 {
			p.MIIMonitorInterval = new(Milliseconds(100)) // without link monitoring, a bond never fails over
		}
		p.GratuitousARP, p.GratuitiousARP = cmp.Or(p.GratuitousARP, p.GratuitiousARP), 0
	})
	updateEach(c.Bridges, func(b *Bridge) {
		b.Parameters = cmp.Or(b.Parameters, &BridgeParameters{STP: new(Flag(false))})
		b.Parameters.STP = cmp.Or(b.Parameters.STP, new(Flag(true)))
	})
	// A VLAN without an MTU gets that of the interface below it. The value must be explicit, because
	// the kernel lowers a VLAN's MTU along with that interface's MTU, but never raises it.
	updateEach(c.VLANs, func(v *VLAN) {
		if !v.UsesLeaseMTU() {
			v.MTU = cmp.Or(v.MTU, c.Ethernets[v.Link].MTU, c.Bonds[v.Link].MTU, c.Bridges[v.Link].MTU)
		}
	})
	c.eachSettings((*LinkSettings).setDefaults)
	return c
}

// setDefaults puts the settings of one interface into the canonical form of Network.WithDefaults.
func (s *LinkSettings) setDefaults() {
	s.Routes = s.AllRoutes()
	s.Gateway4, s.Gateway6 = "", "" // AllRoutes has turned them into routes
	for i := range s.RoutingPolicy {
		r := &s.RoutingPolicy[i]
		r.From, r.To = canonicalPrefix(r.From), canonicalPrefix(r.To)
	}
	if s.DHCP4 { // identified by its MAC address, the machine gets the same lease as its firmware did
		s.DHCPIdentifier = cmp.Or(s.DHCPIdentifier, "mac")
	}
	if s.DHCP4 && s.DHCP6 { // netplan requires both sets of overrides to be written identically
		s.DHCP6Overrides = s.DHCP4Overrides
	}
	if ns := s.Nameservers; ns != nil { // netplan puts IPv4 first
		ipv4 := slices.DeleteFunc(slices.Clone(ns.Addresses), isIPv6)
		ipv6 := slices.DeleteFunc(ns.Addresses, func(a string) bool { return !isIPv6(a) })
		ns.Addresses = append(ipv4, ipv6...)
	}
	s.MACAddress = strings.ToLower(s.MACAddress)
}

// eachSettings lets change modify the settings of every interface.
func (n *Network) eachSettings(change func(*LinkSettings)) {
	updateEach(n.Ethernets, func(e *Ethernet) { change(&e.LinkSettings) })
	updateEach(n.Bonds, func(b *Bond) { change(&b.LinkSettings) })
	updateEach(n.VLANs, func(v *VLAN) { change(&v.LinkSettings) })
	updateEach(n.Bridges, func(b *Bridge) { change(&b.LinkSettings) })
}

// updateEach lets change modify each value of a map, in the order of the keys.
func updateEach[T any](all map[string]T, change func(*T)) {
	for _, id := range slices.Sorted(maps.Keys(all)) {
		v := all[id]
		change(&v)
		all[id] = v
	}
}

func (n *Network) eachText(visit visitFunc) {
	updateEach(n.Ethernets, func(e *Ethernet) {
		if m := e.Match; m != nil {
			visit("name", &m.Name)
			visit("macaddress", &m.MACAddress)
			visit("driver", &m.Driver)
		}
	})
	updateEach(n.Bonds, func(b *Bond) { visitEach(visit, "arp-ip-targets", b.Parameters.ARPIPTargets) })
	n.eachSettings(func(s *LinkSettings) {
		visit("macaddress", &s.MACAddress)
		visit("hostname", &s.DHCP4Overrides.Hostname)
		visit("hostname", &s.DHCP6Overrides.Hostname)
		visitEach(visit, "addresses", s.Addresses)
		visit("gateway4", &s.Gateway4)
		visit("gateway6", &s.Gateway6)
		for i := range s.Routes {
			visit("to", &s.Routes[i].To)
			visit("via", &s.Routes[i].Via)
			visit("from", &s.Routes[i].From)
		}
		for i := range s.RoutingPolicy {
			visit("from", &s.RoutingPolicy[i].From)
			visit("to", &s.RoutingPolicy[i].To)
		}
		if ns := s.Nameservers; ns != nil {
			visitEach(visit, "nameservers", ns.Addresses)
			visitEach(visit, "search", ns.Search)
		}
	})
}

// The properties of an interface. LinkField turns a property into the name of a field in a State.
const (
	LinkState       = "link" // LinkUp, or the reason why the link is not up
	LinkMTU         = "mtu"
	LinkAddresses   = "addresses"
	LinkRoutes      = "routes"
	LinkRules       = "routing_policy"
	LinkMAC         = "macaddress"
	LinkLease       = "dhcp4_lease"
	LinkLeaseRoutes = "dhcp4_routes" // see LeaseRoutes
	LinkMaster      = "member_of"
	LinkMode        = "mode"
	LinkPartner     = "lacp_partner"
	LinkTag         = "vlan" // such as "20 on bond0"

	LinkUp = "up"
)

// LeaseRoutes returns the value of the property LinkLeaseRoutes. usesRoutes says whether the interface
// installs the routes of its DHCPv4 lease, and metric is the route metric that those routes get.
func LeaseRoutes(usesRoutes bool, metric Number) string {
	if !usesRoutes {
		return "ignored"
	}
	return fmt.Sprint("metric ", metric)
}

// LinkField returns the name of an interface's property in a State, such as "bond0.mtu".
func LinkField(id, property string) string { return id + "." + property }

// State returns the desired state: a digest of the configuration, and what the kernel must
// show for each interface that is not optional.
func (n *Network) State() State {
	n = n.WithDefaults()
	s := State{FieldType: string(KindNetwork), FieldContent: Hash(string(n.encode()))}
	for _, l := range n.Links() {
		set := func(property, value string) {
			if value != "" && !l.Optional {
				s[LinkField(l.ID, property)] = value
			}
		}
		var addresses, routes, rules []string
		for _, a := range l.Addresses {
			p, _ := netip.ParsePrefix(a) // validated when parsed
			addresses = append(addresses, p.String())
		}
		for _, r := range l.AllRoutes() {
			routes = append(routes, r.String())
		}
		for _, r := range l.RoutingPolicy {
			rules = append(rules, r.String())
		}
		set(LinkAddresses, strings.Join(addresses, ", "))
		set(LinkRoutes, strings.Join(routes, ", "))
		set(LinkRules, strings.Join(rules, ", "))
		set(LinkMaster, l.Master)
		_, inBond := n.Bonds[l.Master]
		if !inBond { // a bond overrides the MAC addresses of its members
			set(LinkMAC, l.MACAddress)
		}
		// A bond's member may be down, because the bond exists to survive that. A bridge without
		// ports never has a carrier.
		isEmptyBridge := l.Type == LinkBridge && len(l.Lower) == 0
		if !inBond && !isEmptyBridge {
			set(LinkState, LinkUp)
		}
		if l.MTU != 0 {
			set(LinkMTU, strconv.Itoa(int(l.MTU)))
		}
		if l.DHCP4 {
			set(LinkLease, Yes)
			set(LinkLeaseRoutes, LeaseRoutes(l.DHCP().UseRoutes, l.DHCP().RouteMetric))
		}
		switch l.Type {
		case LinkVLAN:
			set(LinkTag, fmt.Sprintf("%d on %s", n.VLANs[l.ID].ID, l.Lower[0]))
		case LinkBond:
			mode := n.Bonds[l.ID].Parameters.EffectiveMode()
			set(LinkMode, mode)
			if mode == BondLACP {
				set(LinkPartner, Yes)
			}
		}
	}
	return s
}

// Network returns the declared network, or nil. d may be nil.
func (d *Declaration) Network() *Network {
	if d == nil {
		return nil
	}
	if i := slices.IndexFunc(d.Resources, func(r Resource) bool { return r.Network != nil }); i >= 0 {
		return d.Resources[i].Network
	}
	return nil
}

// ChangesNetwork reports whether d adds, changes or removes the network resource, compared with the
// given earlier declaration, which may be nil.
func (d *Declaration) ChangesNetwork(before *Declaration) bool {
	old, current := before.Network(), d.Network()
	if old == nil || current == nil {
		return old != current
	}
	return !slices.Equal(old.WithDefaults().encode(), current.WithDefaults().encode())
}
