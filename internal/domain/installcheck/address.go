package installcheck

import (
	"net/netip"
	"slices"

	"muster.internal/api/resource"
)

// StaticAddresses returns the addresses of a network, which may be nil, that no other machine may have. Host routes,
// link-local addresses and those of the loopback or of a bridge without ports are commonly the same on many.
func StaticAddresses(network *resource.Network) (all []netip.Addr) {
	if network == nil {
		return nil
	}
	for _, l := range network.Links() {
		if network.IsLoopback(l.ID) || l.Type == resource.LinkBridge && len(l.Lower) == 0 {
			continue
		}
		for _, text := range l.Addresses {
			if a, err := netip.ParsePrefix(text); err == nil && !a.IsSingleIP() && !a.Addr().IsLinkLocalUnicast() {
				all = append(all, a.Addr())
			}
		}
	}
	slices.SortFunc(all, netip.Addr.Compare)
	return slices.Compact(all)
}
