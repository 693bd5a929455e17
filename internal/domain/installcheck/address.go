package installcheck

import (
	"net/netip"
	"slices"

	"muster.internal/api/resource"
)

// StaticAddresses returns the static addresses in a network configuration that must be unique in the
// fleet. network may be nil. It leaves out the addresses that many machines commonly share: link-local
// addresses, addresses of the loopback interface or of a bridge without ports, and a /32 or /128 on an
// interface that also has a main address of the same family, meaning one from DHCP or with a shorter prefix.
func StaticAddresses(network *resource.Network) (all []netip.Addr) {
	if network == nil {
		return nil
	}
	for _, l := range network.Links() {
		if network.IsLoopback(l.ID) || (l.Type == resource.LinkBridge && len(l.Lower) == 0) {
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
			usesDHCP := l.DHCP6
			if is4 {
				usesDHCP = l.DHCP4
			}
			hasMain := bool(usesDHCP) || slices.ContainsFunc(prefixes, isMain)
			if !p.IsSingleIP() || !hasMain {
				all = append(all, p.Addr())
			}
		}
	}
	slices.SortFunc(all, netip.Addr.Compare)
	return slices.Compact(all)
}
