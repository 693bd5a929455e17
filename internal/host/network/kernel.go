package network

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/netip"
	"path"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
)

// A device is an interface as "ip -json -details address" prints it.
type device struct {
	Name         string   `json:"ifname"`
	AltNames     []string `json:"altnames"`
	Type         string   `json:"link_type"`
	Flags        []string `json:"flags"`
	MTU          int      `json:"mtu"`
	Master       string   `json:"master"`
	Parent       string   `json:"link"`
	MAC          string   `json:"address"`
	PermanentMAC string   `json:"permaddr"` // only if it differs from MAC
	Info         struct {
		Kind string `json:"info_kind"`
		Data struct {
			Mode any `json:"mode"` // its type depends on Kind
			ID   any `json:"id"`
			LACP struct {
				Partner string `json:"partner_mac"`
			} `json:"ad_info"`
		} `json:"info_data"`
	} `json:"linkinfo"`
	Addresses []struct {
		Local     string `json:"local"`
		Bits      int    `json:"prefixlen"`
		Dynamic   bool   `json:"dynamic"`
		Duplicate bool   `json:"dadfailed"`
	} `json:"addr_info"`

	driver string
	routes []route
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

// A kernelRoute is a route as "ip -json -Numeric route" prints it.
type kernelRoute struct {
	nextHop
	To       string    `json:"dst"`
	Metric   int       `json:"metric"`
	Table    string    `json:"table"`
	Protocol string    `json:"protocol"` // absent for "boot", and 4 for "static"
	NextHops []nextHop `json:"nexthops"`
}

type nextHop struct {
	Via    string `json:"gateway"`
	Device string `json:"dev"`
}

// mainTable is the routing table that ip(8) and netplan do not name.
const mainTable = 254

// A kernel is the state of all interfaces at one time.
type kernel []*device

func (h *Host) readKernel() (k kernel, err error) {
	if err := h.query(&k, "-details", "address", "show"); err != nil {
		return nil, err
	}
	for _, d := range k {
		d.driver = h.driverOf(d.Name)
	}
	for family, everywhere := range map[string]string{"-4": "0.0.0.0/0", "-6": "::/0"} {
		var routes []kernelRoute
		if err := h.query(&routes, family, "-Numeric", "route", "show", "table", "all"); err != nil {
			return nil, err
		}
		for _, r := range routes {
			if a, err := netip.ParseAddr(r.To); err == nil {
				r.To = netip.PrefixFrom(a, a.BitLen()).String()
			} else if r.To == "default" {
				r.To = everywhere
			}
			table, _ := strconv.Atoi(r.Table) // absent for the main table
			for _, hop := range append(r.NextHops, r.nextHop) {
				if d := k.named(hop.Device); d != nil {
					d.routes = append(d.routes, route{resource.Route{To: r.To, Via: hop.Via, Metric: r.Metric, Table: table}, r.Protocol == "" || r.Protocol == "4"})
				}
			}
		}
	}
	return k, nil
}

func (h *Host) query(into any, args ...string) error {
	out, err := h.Run(append([]string{"ip", "-json"}, args...)...)
	if err == nil && strings.TrimSpace(out) != "" {
		err = json.Unmarshal([]byte(out), into)
	}
	if err != nil {
		return fmt.Errorf("cannot read the network's state with ip (from iproute2): %w", err)
	}
	return nil
}

func (k kernel) named(name string) *device {
	if i := slices.IndexFunc(k, func(d *device) bool { return d.Name == name }); i >= 0 {
		return k[i]
	}
	return nil
}

// isVirtual reports whether d is of a type that a network resource can create.
func (d *device) isVirtual() bool {
	return d.Info.Kind == resource.LinkBond || d.Info.Kind == resource.LinkVLAN || d.Info.Kind == resource.LinkBridge
}

func (d *device) isNIC() bool { return d.Type == "ether" && !d.isVirtual() }

func (d *device) permanentMAC() string { return cmp.Or(d.PermanentMAC, d.MAC) }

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
		if d.isNIC() && matches(m.Name, append(d.AltNames, d.Name)...) && matches(m.Driver, d.driver) && matches(strings.ToLower(m.MACAddress), d.permanentMAC()) {
			all = append(all, d)
		}
	}
	return all
}

// describeNICs lists the NICs for an error message.
func (k kernel) describeNICs() string {
	var all []string
	for _, d := range k {
		if d.isNIC() && d.Info.Kind == "" { // not those of containers and guests
			all = append(all, fmt.Sprintf("%s (%s)", d.Name, strings.Join(append(slices.Clone(d.AltNames), d.permanentMAC()), ", ")))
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
		if !slices.Contains(d.Flags, "UP") {
			return "down"
		} else if !slices.Contains(d.Flags, "LOWER_UP") {
			return noCarrier
		}
		return resource.LinkUp
	case resource.LinkMTU:
		return strconv.Itoa(d.MTU)
	case resource.LinkMaster:
		return d.Master
	case resource.LinkMode:
		return fmt.Sprint(d.Info.Data.Mode)
	case resource.LinkPartner: // a bond without a partner has a carrier too
		return resource.YesNo(strings.Trim(d.Info.Data.LACP.Partner, "0:") != "")
	case resource.LinkTag:
		parent := d.Parent
		if slices.Contains(k.devices(n, l.Lower[0]), k.named(parent)) {
			parent = l.Lower[0]
		}
		return fmt.Sprintf("%v on %s", d.Info.Data.ID, parent)
	case resource.LinkLease:
		for _, a := range d.Addresses {
			if a.Dynamic && !strings.Contains(a.Local, ":") {
				return resource.Yes
			}
		}
		return resource.No
	case resource.LinkAddresses:
		for _, text := range l.Addresses {
			p, _ := netip.ParsePrefix(text) // validated
			for _, a := range d.Addresses {
				if local, _ := netip.ParseAddr(a.Local); netip.PrefixFrom(local, a.Bits) == p && !a.Duplicate {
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
		for _, a := range d.Addresses {
			if local, _ := netip.ParseAddr(a.Local); local.Is4() && local.IsGlobalUnicast() {
				all = append(all, d.MAC)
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
			all = append(all, d.permanentMAC())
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
