package netboot

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// selectNetwork selects one of the booter's networks for a request by DHCP option 82, then by relay,
// then by interface. Where booters' interfaces have the same name, the booter's own address
// decides. A network with no selector belongs to the booters that have an address in it and in no
// other such network. If it is the policy's only network, it is the default.
func (a *admission) selectNetwork(v api.Sighting) *api.AdminNetwork {
	ns := a.Policy.Networks
	by := func(match func(n *api.AdminNetwork) bool) *api.AdminNetwork {
		for i := range ns {
			if a.Tx.Booter.Serves(ns[i].Name) && match(&ns[i]) {
				return &ns[i]
			}
		}
		return nil
	}
	if v.CircuitID != "" {
		if n := by(func(n *api.AdminNetwork) bool { return n.CircuitID == v.CircuitID }); n != nil {
			return n
		}
	}
	if relay, err := netip.ParseAddr(v.Giaddr); err == nil && !relay.IsUnspecified() {
		return by(func(n *api.AdminNetwork) bool { return hasRelay(*n, v.Giaddr) })
	}
	if v.Interface != "" {
		named := func(n *api.AdminNetwork) bool { return n.Interface == v.Interface }
		local := func(n *api.AdminNetwork) bool { return hasNoSelector(n) && a.booterIsOn(n) }
		own := by(local)
		if by(func(n *api.AdminNetwork) bool { return n != own && local(n) }) != nil {
			own = nil // a sighting does not say which of the booter's addresses is on its interface
		}
		if n := cmp.Or(by(func(n *api.AdminNetwork) bool { return named(n) && a.booterIsOn(n) }), own, by(named)); n != nil {
			return n
		}
	}
	if len(ns) == 1 {
		return by(hasNoSelector)
	}
	return nil
}

func hasNoSelector(n *api.AdminNetwork) bool {
	return n.Interface == "" && n.CircuitID == "" && len(n.Giaddrs) == 0
}

// booterIsOn reports whether the booter that saw the request has an address in n.
func (a *admission) booterIsOn(n *api.AdminNetwork) bool {
	booter := a.Tx.Booter
	return booter != nil && slices.ContainsFunc(booter.Addresses, func(at string) bool { return hasAddress(*n, at) })
}

func hasAddress(n api.AdminNetwork, address string) bool {
	prefix, _ := netip.ParsePrefix(n.Prefix) // an invalid prefix contains nothing
	at, _ := netip.ParseAddr(address)
	return prefix.Contains(at.Unmap())
}

func hasRelay(n api.AdminNetwork, relay string) bool {
	return hasAddress(n, relay) || slices.Contains(n.Giaddrs, relay)
}

// lowestFreeAddress returns the lowest unreserved address in the network. The single writer
// and the unique index on addresses prevent an address from being assigned twice.
func (a *admission) lowestFreeAddress(n *api.AdminNetwork) (netip.Addr, error) {
	if a.reserved == nil {
		a.reserved = map[netip.Addr]bool{}
		if err := a.Tx.Each(reservedAddressesQuery, nil, func(scan db.Scan) error {
			var s string
			if err := scan(&s); err != nil {
				return err
			}
			at, err := netip.ParseAddr(s)
			a.reserved[at] = err == nil
			return err
		}); err != nil {
			return netip.Addr{}, err
		}
		if err := addStaticAddresses(a.Tx, a.reserved); err != nil {
			return netip.Addr{}, err
		}
	}
	if a.booterAddrs == nil {
		hosts, err := booterAddresses(a.Tx)
		if err != nil {
			return netip.Addr{}, err
		}
		a.booterAddrs = append([]string{}, hosts...)
	}
	p := newAddressPool(n, a.booterAddrs)
	for at := p.from; !p.to.Less(at); at = at.Next() {
		if !a.reserved[at] && !p.excluded[at] {
			return at, nil
		}
	}
	return netip.Addr{}, nil
}

// addressForDiscovered returns the lowest free address for an automatically discovered NIC. NICs
// with no identified machine may not use the part of the network that is reserved for
// operators; in that case it returns a reason instead of an address.
func (a *admission) addressForDiscovered(n *api.AdminNetwork) (free netip.Addr, quotaReason string, err error) {
	free, err = a.lowestFreeAddress(n)
	if err != nil || !free.IsValid() {
		return free, "", err
	}
	count, err := a.unannouncedCounts()
	if err != nil {
		return netip.Addr{}, "", err
	}
	p := newAddressPool(n, a.booterAddrs)
	if held := count.ByNetwork[n.Name]; held >= p.total-p.reserve {
		return netip.Addr{}, fmt.Sprintf("%d addresses of network %s are held by NICs with no identified machine, and the rest are reserved for operators; run muster boot enable %s to assign a reserved one", held, n.Name, "NIC"), nil
	}
	return free, "", nil
}

const maxOperatorReserve = 64 // addresses per network reserved for operators, up to an eighth of the range

// addressPool is the assignable address range of one network.
type addressPool struct {
	Network  *api.AdminNetwork
	from, to netip.Addr
	excluded map[netip.Addr]bool // addresses in the range that infrastructure uses
	total    int
	reserve  int // addresses reserved for operators
}

// newAddressPool returns a network's address pool, excluding the gateway, resolvers, relays
// and booters. A validated range never includes the network or broadcast address.
func newAddressPool(n *api.AdminNetwork, booters []string) addressPool {
	p := addressPool{Network: n, from: netip.MustParseAddr(n.Start), to: netip.MustParseAddr(n.End), excluded: map[netip.Addr]bool{}}
	for _, s := range slices.Concat([]string{n.Gateway}, n.Resolvers, n.Giaddrs, booters) {
		if at, err := netip.ParseAddr(s); err == nil && p.contains(at) {
			p.excluded[at] = true
		}
	}
	p.total = rangeSize(p.from, p.to) - len(p.excluded)
	p.reserve = min(maxOperatorReserve, p.total/8)
	return p
}

func (p addressPool) contains(at netip.Addr) bool {
	return at.Is4() && !at.Less(p.from) && !p.to.Less(at)
}

func rangeSize(from, to netip.Addr) int {
	a, b := from.As4(), to.As4()
	n := func(o [4]byte) int { return int(o[0])<<24 | int(o[1])<<16 | int(o[2])<<8 | int(o[3]) }
	return n(b) - n(a) + 1
}

// booterAddresses returns the addresses that booters have in their own networks, which are never
// assigned to machines.
func booterAddresses(from db.Querier) (all []string, err error) {
	policy, err := store.FindBootPolicy(from)
	if err != nil {
		return nil, err
	}
	booters, err := store.FindJoinedBooters(from)
	for _, b := range booters {
		for _, at := range b.Addresses {
			if slices.ContainsFunc(policy.Networks, func(n api.AdminNetwork) bool { return hasAddress(n, at) && b.Serves(n.Name) }) {
				all = append(all, at)
			}
		}
	}
	return all, err
}

// usage summarizes the pool, given the addresses in use.
func (p addressPool) usage(used map[netip.Addr]string, unannounced int) api.NetworkUsage {
	u := api.NetworkUsage{Name: p.Network.Name, Total: p.total, Unannounced: unannounced, UnannouncedCap: p.total - p.reserve}
	for at, network := range used {
		switch {
		case p.contains(at) && !p.excluded[at]:
			u.Used++
		case network == p.Network.Name:
			u.Outside++
		}
	}
	u.Free = u.Total - u.Used
	switch {
	case u.Free == 0:
		u.Note = "no address is free, so new machines get no DHCP answer; widen the range from start to end, or wait until unused reservations expire"
	case u.Unannounced >= u.UnannouncedCap:
		u.Note = fmt.Sprintf("%d addresses are held by NICs with no identified machine, and the rest are reserved for muster boot enable; new NICs get no DHCP answer until some expire", u.Unannounced)
	}
	return u
}

// ParseIPv4 parses an IPv4 address. An IPv6 address gets a specific error.
func ParseIPv4(field, s string) (netip.Addr, error) {
	a, err := netip.ParseAddr(s)
	switch {
	case looksLikeIPv6(s):
		return a, iPv6Unsupported(field, s)
	case err != nil:
		return a, api.Invalid(field, "%.64q is not an IPv4 address", s)
	}
	return a, nil
}

// looksLikeIPv6 reports whether s looks like an IPv6 address, with or without a prefix length,
// brackets or a zone.
func looksLikeIPv6(s string) bool { return strings.Count(s, ":") >= 2 }

// iPv6Unsupported returns the validation error for an IPv6 address in field.
func iPv6Unsupported(field, s string) error {
	return api.Invalid(field, "%.64s is an IPv6 address; machines boot and are managed over IPv4 only, so give an IPv4 address", s)
}

// BroadcastAddress returns the last address of p.
func BroadcastAddress(p netip.Prefix) netip.Addr {
	b := p.Masked().Addr().As4()
	for i := p.Bits(); i < 32; i++ {
		b[i/8] |= 1 << (7 - i%8)
	}
	return netip.AddrFrom4(b)
}
