package network

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
)

// readAttempts limits the attempts to read the kernel's network state. A netlink dump fails if the state
// changes while it is being read.
const readAttempts = 10

func (h *Host) readKernel() (kernel, error) { return h.readKernelWith(true) }

// readKernelWith leaves out routes and rules unless withRouting is set, because a router can have a million.
func (h *Host) readKernelWith(withRouting bool) (k kernel, err error) {
	if h.fakeKernel != nil {
		return h.fakeKernel(), nil
	}
	for range readAttempts {
		k, err = h.dumpKernel(withRouting)
		if !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	if err != nil {
		return k, fmt.Errorf("cannot read the network's state from the kernel: %w", err)
	}
	return k, nil
}

func (h *Host) dumpKernel(withRouting bool) (k kernel, err error) {
	links, err := netlink.LinkList()
	if err != nil {
		return k, err
	}
	names := map[int]string{}
	for _, l := range links {
		names[l.Attrs().Index] = l.Attrs().Name
	}
	byIndex := map[int]*device{}
	for _, l := range links {
		d := h.deviceOf(l, names)
		k.interfaces = append(k.interfaces, d)
		byIndex[l.Attrs().Index] = d
	}
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		err := addAddresses(byIndex, family)
		if withRouting {
			err = errors.Join(err, addRoutes(byIndex, family), k.addRules(family))
		}
		if err != nil {
			return k, err
		}
	}
	return k, nil
}

// deviceOf converts a netlink link to a device. names has the names of all links, by index.
func (h *Host) deviceOf(l netlink.Link, names map[int]string) *device {
	a := l.Attrs()
	d := &device{
		name:         a.Name,
		index:        a.Index,
		altNames:     a.AltNames,
		isEthernet:   a.EncapType == "ether",
		driver:       h.driverOf(a.Name),
		up:           a.RawFlags&unix.IFF_UP != 0,
		carrier:      a.RawFlags&unix.IFF_LOWER_UP != 0,
		broadcast:    a.RawFlags&unix.IFF_BROADCAST != 0,
		mtu:          a.MTU,
		master:       names[a.MasterIndex],
		mac:          a.HardwareAddr.String(),
		permanentMAC: cmp.Or(a.PermHWAddr.String(), a.HardwareAddr.String()),
	}
	if _, isPhysical := l.(*netlink.Device); !isPhysical {
		d.kind = l.Type()
	}
	switch l := l.(type) {
	case *netlink.Bond:
		// The netlink package does not decode a bond's LACP state, so read the partner's MAC address from
		// sysfs. The file is empty if the bond does not use LACP.
		partner, _ := os.ReadFile(h.Root + "/sys/class/net/" + a.Name + "/bonding/ad_partner_mac")
		d.hasPartner = strings.Trim(string(partner), "0:\n") != "" // without a partner, the address is all zeros
		d.bondMode = l.Mode.String()
	case *netlink.Vlan:
		d.vlanID = l.VlanId
		// If NetNsID is set, the parent is in another network namespace, and its index means nothing here.
		if a.NetNsID < 0 {
			d.parent = names[a.ParentIndex]
		}
	}
	return d
}

func addAddresses(byIndex map[int]*device, family int) error {
	all, err := netlink.AddrList(nil, family)
	for _, a := range all {
		if d := byIndex[a.LinkIndex]; d != nil && a.IPNet != nil {
			// For a point-to-point address, the kernel's prefix length is in the peer's mask.
			mask := cmp.Or(a.Peer, a.IPNet).Mask
			d.addresses = append(d.addresses, address{
				Prefix:    prefixOf(family, a.IP, mask),
				dynamic:   a.Flags&unix.IFA_F_PERMANENT == 0,
				duplicate: a.Flags&unix.IFA_F_DADFAILED != 0,
			})
		}
	}
	return err
}

var (
	origins = map[netlink.RouteProtocol]origin{
		unix.RTPROT_BOOT: fromStatic, unix.RTPROT_STATIC: fromStatic, unix.RTPROT_DHCP: fromDHCP, unix.RTPROT_RA: fromRA,
	}
	scopes = map[netlink.Scope]string{
		netlink.SCOPE_UNIVERSE: resource.ScopeGlobal, netlink.SCOPE_LINK: resource.ScopeLink,
		netlink.SCOPE_HOST: resource.ScopeHost,
	}
)

// addRoutes adds each next hop of the unicast routes in all tables to its device.
func addRoutes(byIndex map[int]*device, family int) error {
	allTables := &netlink.Route{Table: unix.RT_TABLE_UNSPEC}
	return netlink.RouteListFilteredIter(family, allTables, netlink.RT_FILTER_TABLE, func(r netlink.Route) bool {
		if r.Type != unix.RTN_UNICAST {
			return true
		}
		found := route{origin: origins[r.Protocol], Route: resource.Route{
			To:     prefixOf(family, r.Dst.IP, r.Dst.Mask).String(),
			Metric: resource.Number(r.Priority),
			MTU:    resource.Number(r.MTU),
		}}
		if r.Table != resource.MainTable {
			found.Table = resource.Number(r.Table)
		}
		if r.Src != nil {
			found.From = r.Src.String()
		}
		// A multipath route lists its next hops in MultiPath. Any other route has its one hop in LinkIndex and Gw.
		for _, hop := range append(r.MultiPath, &netlink.NexthopInfo{LinkIndex: r.LinkIndex, Gw: r.Gw}) {
			found.Via, found.Scope = "", ""
			if hop.Gw != nil {
				found.Via = hop.Gw.String()
			}
			// As in a declaration, the scope is set only if it is not the default.
			if family == netlink.FAMILY_V4 && scopes[r.Scope] != found.EffectiveScope() {
				found.Scope = scopes[r.Scope]
			}
			if d := byIndex[hop.LinkIndex]; d != nil {
				d.routes = append(d.routes, found)
			}
		}
		return true
	})
}

// addRules adds the kernel's routing policy rules, except those with features that cannot be declared.
func (k *kernel) addRules(family int) error {
	all, err := netlink.RuleList(family)
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EAFNOSUPPORT) {
		return nil // the kernel lacks IPv6 or policy routing
	}
	prefix := func(p *net.IPNet) string {
		if p == nil {
			return anywhere(family == netlink.FAMILY_V6)
		}
		return prefixOf(family, p.IP, p.Mask).String()
	}
	for _, r := range all {
		isPlainLookup := r.Table != 0 && !r.Invert && r.SuppressPrefixlen < 0
		hasOtherSelector := r.IifName+r.OifName != "" || r.IPProto != 0 || r.UIDRange != nil
		if !isPlainLookup || hasOtherSelector {
			continue
		}
		k.rules = append(k.rules, resource.RoutingRule{
			From:          prefix(r.Src),
			To:            prefix(r.Dst),
			Table:         resource.Number(r.Table),
			Priority:      new(resource.Number(r.Priority)),
			Mark:          resource.Number(r.Mark),
			TypeOfService: resource.Number(r.Tos),
		})
	}
	return err
}

func prefixOf(family int, ip net.IP, mask net.IPMask) netip.Prefix {
	addr, _ := netip.AddrFromSlice(ip)
	if family == netlink.FAMILY_V4 {
		addr = addr.Unmap()
	}
	bits, _ := mask.Size()
	return netip.PrefixFrom(addr, bits)
}
