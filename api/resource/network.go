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

	"muster.internal/api/strictjson"
)

// KindNetwork is the kind of a Network.
const KindNetwork Kind = "network"

// NetworkRef identifies the network resource. A machine has at most one.
const NetworkRef Ref = "network:host"

// NetworkConfirm is the confirmation period of a change to the network, unless the
// declaration sets Confirm.
const NetworkConfirm = 2 * time.Minute

// A Network configures a machine's interfaces. It is a subset of netplan version 2, which is
// also cloud-init's network-config. The key of each map is the interface's ID.
type Network struct {
	Version   int                 `json:"version,omitempty"`  // 2
	Renderer  string              `json:"renderer,omitempty"` // networkd
	Ethernets map[string]Ethernet `json:"ethernets,omitempty"`
	Bonds     map[string]Bond     `json:"bonds,omitempty"`
	VLANs     map[string]VLAN     `json:"vlans,omitempty"`
	Bridges   map[string]Bridge   `json:"bridges,omitempty"`
}

// LinkSettings are the settings that every type of interface has.
type LinkSettings struct {
	Addresses      []string     `json:"addresses,omitempty"` // with prefix lengths
	DHCP4          Flag         `json:"dhcp4,omitempty"`
	DHCP6          Flag         `json:"dhcp6,omitempty"`
	DHCPIdentifier string       `json:"dhcp-identifier,omitempty"` // mac
	AcceptRA       *Flag        `json:"accept-ra,omitempty"`
	LinkLocal      []string     `json:"link-local,omitzero"` // ipv6 by default, or empty
	Gateway4       string       `json:"gateway4,omitempty"`
	Gateway6       string       `json:"gateway6,omitempty"`
	Routes         []Route      `json:"routes,omitempty"`
	Nameservers    *Nameservers `json:"nameservers,omitempty"`
	MTU            int          `json:"mtu,omitempty"`
	// Optional means that neither a boot nor an apply waits for the interface.
	Optional Flag `json:"optional,omitempty"`
}

// LacksIPv6 reports whether the interface has no IPv6 address, not even a link-local one.
func (s *LinkSettings) LacksIPv6() bool { return s.LinkLocal != nil && len(s.LinkLocal) == 0 }

// A Flag is a boolean that also accepts the YAML 1.1 words that are common in netplan files.
type Flag bool

// UnmarshalJSON implements json.Unmarshaler.
func (f *Flag) UnmarshalJSON(text []byte) error {
	switch strings.ToLower(string(text)) {
	case `"yes"`, `"on"`:
		text = []byte("true")
	case `"no"`, `"off"`:
		text = []byte("false")
	}
	return json.Unmarshal(text, (*bool)(f))
}

// A Route is a static route. Without Via, its destination is on the link.
type Route struct {
	To     string `json:"to"` // a prefix, or "default"
	Via    string `json:"via,omitempty"`
	OnLink Flag   `json:"on-link,omitempty"`
	Metric int    `json:"metric,omitempty"`
	Table  int    `json:"table,omitempty"`
}

// Nameservers are the DNS servers and search domains of an interface.
type Nameservers struct {
	Addresses []string `json:"addresses,omitempty"`
	Search    []string `json:"search,omitempty"`
}

// An Ethernet configures the NICs that Match selects or, without it, the NIC whose name is the ID.
type Ethernet struct {
	Match   *NICMatch `json:"match,omitempty"`
	SetName string    `json:"set-name,omitempty"`
	LinkSettings
}

// A NICMatch selects the NICs that have all of its properties.
type NICMatch struct {
	Name       string `json:"name,omitempty"`       // may contain * and ?
	MACAddress string `json:"macaddress,omitempty"` // the permanent address
	Driver     string `json:"driver,omitempty"`     // may contain * and ?
}

// A Bond joins ethernets into one link.
type Bond struct {
	Interfaces []string       `json:"interfaces"`
	MACAddress string         `json:"macaddress,omitempty"`
	Parameters BondParameters `json:"parameters"`
	LinkSettings
}

// The modes of a bond.
const (
	BondLACP         = "802.3ad"
	BondActiveBackup = "active-backup"
)

// BondParameters are the options of the kernel's bonding driver. Times are in milliseconds.
type BondParameters struct {
	Mode               string `json:"mode"`
	MIIMonitorInterval int    `json:"mii-monitor-interval,omitempty"`
	UpDelay            int    `json:"up-delay,omitempty"`
	DownDelay          int    `json:"down-delay,omitempty"`
	Primary            string `json:"primary,omitempty"`
	LACPRate           string `json:"lacp-rate,omitempty"`
	TransmitHashPolicy string `json:"transmit-hash-policy,omitempty"`
	MinLinks           int    `json:"min-links,omitempty"`
	GratuitousARP      int    `json:"gratuitous-arp,omitempty"`
	GratuitiousARP     int    `json:"gratuitious-arp,omitempty"` // netplan's original spelling
}

// A VLAN is an 802.1Q interface on top of Link.
type VLAN struct {
	ID         int    `json:"id"`
	Link       string `json:"link"`
	MACAddress string `json:"macaddress,omitempty"`
	LinkSettings
}

// A Bridge switches frames between its interfaces and those of virtual machines.
type Bridge struct {
	Interfaces []string         `json:"interfaces,omitempty"`
	MACAddress string           `json:"macaddress,omitempty"`
	Parameters BridgeParameters `json:"parameters,omitzero"`
	LinkSettings
}

// BridgeParameters configure the spanning tree protocol.
type BridgeParameters struct {
	STP          *Flag `json:"stp,omitempty"`           // off by default
	ForwardDelay *int  `json:"forward-delay,omitempty"` // seconds
}

// The types of interface. All but LinkEthernet are also the kernel's names.
const (
	LinkEthernet = "ethernet"
	LinkBond     = "bond"
	LinkVLAN     = "vlan"
	LinkBridge   = "bridge"
)

// A Link is an interface of any type, with its relations to the others.
type Link struct {
	ID, Type   string
	MACAddress string
	Lower      []string // a bond's or bridge's members, or a VLAN's link
	Master     string   // the bond or bridge of which it is a member
	LinkSettings
}

// Links returns the interfaces, sorted by type and then by ID.
func (n *Network) Links() (all []Link) {
	masters := map[string]string{}
	for _, id := range slices.Sorted(maps.Keys(n.Ethernets)) {
		all = append(all, Link{ID: id, Type: LinkEthernet, LinkSettings: n.Ethernets[id].LinkSettings})
	}
	for _, id := range slices.Sorted(maps.Keys(n.Bonds)) {
		b := n.Bonds[id]
		all = append(all, Link{ID: id, Type: LinkBond, MACAddress: b.MACAddress, Lower: b.Interfaces, LinkSettings: b.LinkSettings})
	}
	for _, id := range slices.Sorted(maps.Keys(n.VLANs)) {
		v := n.VLANs[id]
		all = append(all, Link{ID: id, Type: LinkVLAN, MACAddress: v.MACAddress, Lower: []string{v.Link}, LinkSettings: v.LinkSettings})
	}
	for _, id := range slices.Sorted(maps.Keys(n.Bridges)) {
		b := n.Bridges[id]
		all = append(all, Link{ID: id, Type: LinkBridge, MACAddress: b.MACAddress, Lower: b.Interfaces, LinkSettings: b.LinkSettings})
	}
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

// AllRoutes returns the routes, including those of Gateway4 and Gateway6, with their addresses
// in canonical form and every destination as a prefix.
func (s *LinkSettings) AllRoutes() []Route {
	all := slices.Clone(s.Routes)
	for _, gateway := range []string{s.Gateway4, s.Gateway6} {
		if gateway != "" {
			all = append(all, Route{To: "default", Via: gateway})
		}
	}
	for i := range all {
		r := &all[i]
		via, err := netip.ParseAddr(r.Via)
		if err == nil {
			r.Via = via.String()
		}
		if to, err := netip.ParsePrefix(r.To); err == nil {
			r.To = to.String()
		} else if r.To == "default" && via.Is6() {
			r.To = "::/0"
		} else if r.To == "default" {
			r.To = "0.0.0.0/0"
		}
	}
	return all
}

// String returns the route in the form that ip-route(8) prints.
func (r Route) String() string {
	text := r.To
	if r.Via != "" {
		text += " via " + r.Via
	}
	if r.Metric != 0 {
		text += " metric " + strconv.Itoa(r.Metric)
	}
	if r.Table != 0 {
		text += " table " + strconv.Itoa(r.Table)
	}
	return text
}

func (*Network) traits() traits {
	return traits{
		kind: KindNetwork, keyField: "name",
		removal:       removals{created: RemovalRemove, found: RemovalRemove}, // only the agent writes its files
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
	text, _ := json.Marshal(n) // strings, numbers and booleans only
	return text
}

// WithDefaults returns a copy in which muster's defaults are explicit, where netplan's differ.
// Without link monitoring, for example, a bond would never fail over.
func (n *Network) WithDefaults() *Network {
	c := n.Clone()
	c.Version, c.Renderer = 2, ""
	for id, b := range c.Bonds {
		b.Parameters.MIIMonitorInterval = cmp.Or(b.Parameters.MIIMonitorInterval, 100)
		b.Parameters.GratuitousARP, b.Parameters.GratuitiousARP = cmp.Or(b.Parameters.GratuitousARP, b.Parameters.GratuitiousARP), 0
		c.Bonds[id] = b
	}
	for id, b := range c.Bridges {
		b.Parameters.STP = cmp.Or(b.Parameters.STP, new(Flag(false)))
		c.Bridges[id] = b
	}
	for id, v := range c.VLANs { // the kernel would follow its link's MTU only downward
		v.MTU = cmp.Or(v.MTU, c.Ethernets[v.Link].MTU, c.Bonds[v.Link].MTU, c.Bridges[v.Link].MTU)
		c.VLANs[id] = v
	}
	c.eachSettings(func(s *LinkSettings) { s.Routes, s.Gateway4, s.Gateway6 = s.AllRoutes(), "", "" })
	return c
}

// Netplan returns the content of a netplan file, or of cloud-init's network-config. It is JSON,
// which both read as YAML.
func (n *Network) Netplan() []byte {
	text, _ := json.MarshalIndent(map[string]*Network{"network": n.WithDefaults()}, "", "  ") // as in encode
	return append(text, '\n')
}

// ParseNetwork decodes and validates a netplan file or cloud-init's network-config, with or
// without the top-level key "network".
func ParseNetwork(source string, text []byte) (*Network, error) {
	var top map[string]json.RawMessage
	body, err := ToJSON(text)
	if err == nil {
		err = strictjson.Unmarshal(body, &top)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: not a network configuration in netplan version 2 form: %w", source, err)
	}
	if inner, wrapped := top["network"]; wrapped && len(top) == 1 {
		body = inner
	}
	n := new(Network)
	switch flaws := strictjson.NewReader(body, strictjson.Options{}).Decode(n); {
	case len(flaws) == 0 || n.Version == 1: // Validate names the version, which explains its unknown fields
	case flaws[0].Flaw == strictjson.UnknownField:
		return nil, fmt.Errorf("%s: %w; remove it, or see the supported part of netplan in docs/reference/declarations.md", source, flaws[0])
	default:
		return nil, fmt.Errorf("%s: %w", source, flaws[0])
	}
	if err := n.Validate(); err != nil {
		return nil, fmt.Errorf("%s: %w", source, err)
	}
	return n, nil
}

// eachSettings lets change modify the settings of every interface.
func (n *Network) eachSettings(change func(*LinkSettings)) {
	updateEach(n.Ethernets, func(e *Ethernet) { change(&e.LinkSettings) })
	updateEach(n.Bonds, func(b *Bond) { change(&b.LinkSettings) })
	updateEach(n.VLANs, func(v *VLAN) { change(&v.LinkSettings) })
	updateEach(n.Bridges, func(b *Bridge) { change(&b.LinkSettings) })
}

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
	updateEach(n.Bonds, func(b *Bond) { visit("macaddress", &b.MACAddress) })
	updateEach(n.VLANs, func(v *VLAN) { visit("macaddress", &v.MACAddress) })
	updateEach(n.Bridges, func(b *Bridge) { visit("macaddress", &b.MACAddress) })
	n.eachSettings(func(s *LinkSettings) {
		visitEach(visit, "addresses", s.Addresses)
		visit("gateway4", &s.Gateway4)
		visit("gateway6", &s.Gateway6)
		for i := range s.Routes {
			visit("to", &s.Routes[i].To)
			visit("via", &s.Routes[i].Via)
		}
		if ns := s.Nameservers; ns != nil {
			visitEach(visit, "nameservers", ns.Addresses)
			visitEach(visit, "search", ns.Search)
		}
	})
}

// The properties of an interface. Its fields in a State are named by LinkField.
const (
	LinkState     = "link" // LinkUp, or why it is not
	LinkMTU       = "mtu"
	LinkAddresses = "addresses"
	LinkRoutes    = "routes"
	LinkLease     = "dhcp4_lease"
	LinkMaster    = "member_of"
	LinkMode      = "mode"
	LinkPartner   = "lacp_partner"
	LinkTag       = "vlan" // such as "20 on bond0"

	LinkUp = "up"
)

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
		var addresses, routes []string
		for _, a := range l.Addresses {
			p, _ := netip.ParsePrefix(a) // validated when parsed
			addresses = append(addresses, p.String())
		}
		for _, r := range l.AllRoutes() {
			routes = append(routes, r.String())
		}
		set(LinkAddresses, strings.Join(addresses, ", "))
		set(LinkRoutes, strings.Join(routes, ", "))
		set(LinkMaster, l.Master)
		// A bond exists to survive the loss of a member's link, and a bridge without ports has none.
		if n.Bonds[l.Master].Interfaces == nil && (l.Type != LinkBridge || len(l.Lower) > 0) {
			set(LinkState, LinkUp)
		}
		if l.MTU != 0 {
			set(LinkMTU, strconv.Itoa(l.MTU))
		}
		if l.DHCP4 {
			set(LinkLease, Yes)
		}
		switch mode := n.Bonds[l.ID].Parameters.Mode; {
		case l.Type == LinkVLAN:
			set(LinkTag, fmt.Sprintf("%d on %s", n.VLANs[l.ID].ID, l.Lower[0]))
		case mode == BondLACP:
			set(LinkPartner, Yes)
			fallthrough
		default:
			set(LinkMode, mode)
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

// ChangesNetwork reports whether d adds, changes or removes the network of before, which may be nil.
func (d *Declaration) ChangesNetwork(before *Declaration) bool {
	was, is := before.Network(), d.Network()
	if was == nil || is == nil {
		return was != is
	}
	old, _ := json.Marshal(was.WithDefaults()) // the type holds nothing that cannot be encoded
	now, _ := json.Marshal(is.WithDefaults())
	return string(old) != string(now)
}
