package store

import (
	"net/netip"

	"muster.internal/api"
)

// ReserveAddress assigns an address to the boot record, along with the network's
// gateway and resolvers.
func (r *BootRecord) ReserveAddress(net *api.AdminNetwork, at netip.Addr) {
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
