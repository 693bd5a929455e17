package initcmd

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
)

// A renumbering repairs the boot policy and the boot records after this server's address has changed. It gives no
// NIC another address, because init cannot tell which machines have moved with the server. Its zero value changes nothing.
type renumbering struct {
	// newRoles is set if the boot network names a lost address as its gateway or resolver.
	newRoles bool
	// nics holds the new settings of the boot records that do so too, by MAC address.
	nics map[string]api.Networking
	// booterNetworks are the networks that the booter will serve, or nil to keep those that it has.
	booterNetworks []string
}

// withNewRoles returns a gateway and resolvers in which this server's address replaces the addresses that it
// has lost. It reports whether that changes anything.
func withNewRoles(gateway string, resolvers []string, lost []netip.Addr, own netip.Addr) (string, []string, bool) {
	all := append([]string{gateway}, resolvers...)
	changed := false
	for i, text := range all {
		if address, _ := netip.ParseAddr(text); slices.Contains(lost, address) {
			all[i], changed = own.String(), true
		}
	}
	if !changed {
		return gateway, resolvers, false
	}
	return all[0], all[1:], true
}

// policyWithNewRoles applies withNewRoles to the policy's network in which this server has the given address.
func policyWithNewRoles(policy api.BootPolicy, lost []netip.Addr, address netip.Prefix) (_ api.BootPolicy, changed bool) {
	i := networkIndex(policy, address.Masked().String())
	if i < 0 {
		return policy, false
	}
	policy.Networks = slices.Clone(policy.Networks)
	n := &policy.Networks[i]
	n.Gateway, n.Resolvers, changed = withNewRoles(n.Gateway, n.Resolvers, lost, address.Addr())
	return policy, changed
}

// decideRenumbering plans the changes to the boot records and to an existing booter's networks. policy is
// the boot policy as it will be, with p.network.
func (p *plan) decideRenumbering(o options, f facts, policy api.BootPolicy) {
	p.nics = map[string]api.Networking{}
	for _, r := range f.records {
		if r.Network != p.network.Name || r.Networking == nil {
			continue
		}
		if r.Address == p.address.Addr().String() {
			p.warn("NIC %s has this server's address %s; give it another with muster boot set %[1]s --address", r.MAC, r.Address)
		}
		// A record has its own copy of the gateway and the resolvers.
		n, changed := *r.Networking, false
		n.Gateway, n.Resolvers, changed = withNewRoles(n.Gateway, n.Resolvers, o.lost, p.address.Addr())
		if changed {
			p.nics[r.MAC] = n
		}
	}

	own := slices.IndexFunc(f.booters, func(b api.BooterStatus) bool { return b.Booter == f.booterName })
	if own < 0 {
		return // the booter has yet to join, and gets its networks then
	}
	served := f.booters[own].Networks
	isServed := func(name string) bool { return slices.Contains(served, name) }
	if slices.ContainsFunc(networksAt(policy, f.addresses), isServed) {
		return
	}
	p.booterNetworks = append([]string{p.network.Name}, served...)
	for _, n := range policy.Networks {
		if p.addNetwork && isServed(n.Name) && f.hadAddressIn(n) {
			p.network.VLAN = n.VLAN // the link is the same, so its machines still need their tag
		}
	}
	if len(served) == 0 {
		return
	}
	p.nicAdvice = advice{
		warning: fmt.Sprintf("known machines keep their addresses in %s, and cannot boot in %s until they have one there",
			strings.Join(served, " and "), p.network.Prefix),
		steps: []string{
			"find those that are now on " + o.iface + " with muster boot ls",
			fmt.Sprintf("give each a free address with muster boot set NIC --address ADDRESS/%d, and restart it", p.address.Bits()),
			"remove a network that is no longer used with muster boot policy set --rm-network NAME",
		},
	}
	p.warn("%s", p.nicAdvice.warning)
}

// hadAddressIn reports whether this server has lost an address in a network. A move leaves the earlier
// addresses among musterd's flags, as names for its certificate.
func (f facts) hadAddressIn(n api.AdminNetwork) bool {
	return slices.ContainsFunc(strings.Fields(envVariable(f.files[controlEnv], controlFlags)), func(word string) bool {
		_, isForeign := f.foreignAddress(word)
		return isForeign && n.Contains(word)
	})
}
