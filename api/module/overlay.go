package module

import (
	"fmt"
	"net/netip"

	"muster.internal/api/resource"
)

// Overlay declares that a module joins its nodes to the fleet's WireGuard network.
type Overlay struct {
	// Network is the prefix, such as 10.213.0.0/16, from which each node gets an address.
	Network string `json:"network"`
	Port    int    `json:"port"` // UDP
}

// Template variables of a module with an Overlay.
const (
	OverlayAddressVariable = "overlay.address"
	OverlayNetworkVariable = "overlay.network"
	OverlayPortVariable    = "overlay.port"
	OverlayPeersVariable   = resource.SharedPeers // [Peer] sections, as in wg(8)
)

// Prefix returns Network as a netip.Prefix, which is invalid if Network cannot be parsed.
func (o *Overlay) Prefix() netip.Prefix {
	p, _ := netip.ParsePrefix(o.Network) // checked by Validate
	return p
}

// String formats o, which may be nil, for messages.
func (o *Overlay) String() string {
	if o == nil {
		return "no overlay"
	}
	return fmt.Sprintf("the overlay %s on port %d", o.Network, o.Port)
}

func (m *Module) checkOverlay(report reportFunc) {
	o := m.Overlay
	if o == nil {
		return
	}
	p := o.Prefix()
	isNetwork := p.IsValid() && p == p.Masked()
	isUnicast := p.Addr().IsGlobalUnicast() && !p.Addr().Is4In6()
	hostBits := p.Addr().BitLen() - p.Bits()
	hasValidSize := p.Bits() >= 8 && hostBits >= 2
	if !isNetwork || !isUnicast || !hasValidSize {
		report("overlay.network", "%q must be a unicast network of at least 4 addresses and at most a /8, such as 10.213.0.0/16 or fd5e:1::/64", o.Network)
	}
	if o.Port < 1 || o.Port > 65535 {
		report("overlay.port", "%d must be from 1 to 65535", o.Port)
	}
	if !m.Place.EachNode {
		report("overlay", "requires place.each_node; select nodes with place.where")
	}
}
