package installcheck

import (
	"net/netip"
	"slices"

	"muster.internal/api/resource"
)

// StaticAddresses returns the addresses of a network, which may be nil, that no other machine may have. Link-local
// addresses, those of the loopback or of a bridge without ports, and host routes beside an interface's main address
// are commonly the same on many.
func StaticAddresses(network *resource.Network) (all []netip.Addr) {
	if network == nil {
		return nil
	}
	for _, l := range network.Links() {
		if network.IsLoopback(l.ID) || l.Type == resource.LinkBridge && len(l.Lower) == 0 {
			continue
		}
		var prefixes []netip.Prefix
		for _, text := range l.Addresses {
			if p, err := netip.ParsePrefix(text); err == nil && !p.Addr().IsLinkLocalUnicast() {
				prefixes = append(prefixes, p)
			}
		}
		for _, p := range prefixes {
			is4 := p.Addr().Is4()
			isMain := func(o netip.Prefix) bool { return !o.IsSingleIP() && o.Addr().Is4() == is4 }
			hasMain := is4 && bool(l.DHCP4) || !is4 && bool(l.DHCP6) || slices.ContainsFunc(prefixes, isMain)
			if !p.IsSingleIP() || !hasMain {
				all = append(all, p.Addr())
			}
		}
	}
	slices.SortFunc(all, netip.Addr.Compare)
	return slices.Compact(all)
}
