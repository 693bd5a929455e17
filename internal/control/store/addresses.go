package store

import (
	"fmt"
	"net/netip"
	"slices"

	"muster.internal/api"
)

// reserve assigns an address to the record, along with the network's gateway and
// resolvers.
func (r *record) reserve(net *api.AdminNetwork, at netip.Addr) {
	prefix := netip.MustParsePrefix(net.Prefix) // validated when the policy was set
	r.Network, r.Address = net.Name, at.String()
	hostname := ""
	if r.Networking != nil {
		hostname = r.Networking.Hostname
	}
	r.Networking = &api.Networking{
		Address: netip.PrefixFrom(at, prefix.Bits()).String(), Gateway: net.Gateway, Resolvers: net.Resolvers, Hostname: hostname,
	}
}

// network selects the admin network for a request by DHCP option 82, then by relay,
// then by interface. If the policy has a single network with no selector, that network
// is the default.
func (a *admission) network(v api.Sighting) *api.AdminNetwork {
	ns := a.policy.Networks
	by := func(is func(n *api.AdminNetwork) bool) *api.AdminNetwork {
		for i := range ns {
			if is(&ns[i]) {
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
		return by(func(n *api.AdminNetwork) bool {
			p, err := netip.ParsePrefix(n.Prefix)
			return err == nil && p.Contains(relay) || slices.Contains(n.Giaddrs, relay.String())
		})
	}
	if v.Interface != "" {
		if n := by(func(n *api.AdminNetwork) bool { return n.Interface == v.Interface }); n != nil {
			return n
		}
	}
	if len(ns) == 1 && ns[0].Interface == "" && ns[0].CircuitID == "" && len(ns[0].Giaddrs) == 0 {
		return &ns[0]
	}
	return nil
}

// lowestFree returns the lowest unreserved address in the network. The single writer
// and the unique index on addresses prevent an address from being assigned twice.
func (a *admission) lowestFree(n *api.AdminNetwork) (netip.Addr, error) {
	if a.taken == nil {
		a.taken = map[netip.Addr]bool{}
		if err := a.t.each(addressesTaken, nil, func(scan func(...any) error) error {
			var s string
			if err := scan(&s); err != nil {
				return err
			}
			at, err := netip.ParseAddr(s)
			a.taken[at] = err == nil
			return err
		}); err != nil {
			return netip.Addr{}, err
		}
	}
	if a.hosts == nil {
		hosts, err := booterAddresses(a.t)
		if err != nil {
			return netip.Addr{}, err
		}
		a.hosts = append([]string{}, hosts...)
	}
	p := newPool(n, a.hosts)
	for at := p.from; !p.to.Less(at); at = at.Next() {
		if !a.taken[at] && !p.never[at] {
			return at, nil
		}
	}
	return netip.Addr{}, nil
}

// forPolicy returns the lowest free address for an automatically discovered NIC. NICs
// with no identified machine may not use the part of the network that is reserved for
// operators; in that case it returns a reason instead of an address.
func (a *admission) forPolicy(n *api.AdminNetwork) (free netip.Addr, crowded string, err error) {
	free, err = a.lowestFree(n)
	if err != nil || !free.IsValid() {
		return free, "", err
	}
	count, err := a.count()
	if err != nil {
		return netip.Addr{}, "", err
	}
	p := newPool(n, a.hosts)
	if held := count.onNet[n.Name]; held >= p.total-p.reserve {
		return netip.Addr{}, fmt.Sprintf("%d addresses of network %s are held by NICs with no identified machine, and the rest are reserved for operators; run muster boot enroll %s to assign a reserved one", held, n.Name, "NIC"), nil
	}
	return free, "", nil
}
