package blueprint

import (
	"cmp"
	"strconv"

	"muster.internal/api"
	"muster.internal/api/module"
)

// overlayVariable returns a template variable of a module with an overlay.
func (r *Renderer) overlayVariable(n *api.BlueprintNode, p *api.BlueprintPlacement, name string) (string, bool) {
	o, self := r.modules[key{p.Module, p.Version}].Overlay, cmp.Or(n.Overlay, &api.OverlayMember{})
	switch {
	case o == nil:
		return "", false
	case name == module.OverlayAddressVariable:
		return self.Address, true
	case name == module.OverlayNetworkVariable:
		return o.Prefix().String(), true
	case name == module.OverlayPortVariable:
		return strconv.Itoa(o.Port), true
	case !isPeer(self):
		return "", true
	}
	return "# This node is " + self.PublicKey + "\n", true // makes a node load its own new key
}

func isPeer(m *api.OverlayMember) bool { return m != nil && m.PublicKey != "" }

// placedOverlay returns the overlay that b's nodes run, or nil. A placement that has ended may have
// another.
func placedOverlay(b *api.Blueprint) *module.Overlay {
	for i := range b.Nodes {
		for k := 0; isPeer(b.Nodes[i].Overlay) && k < len(b.Nodes[i].Placements); k++ {
			p := &b.Nodes[i].Placements[k]
			if m := VersionIn(b, p); m != nil && m.Overlay != nil && !p.HasEnded() {
				return m.Overlay
			}
		}
	}
	return nil
}

// peerEntries returns the section of each peer, by node ID. An address without a prefix length stands
// for itself alone, so a peer cannot send from another's.
func peerEntries(b *api.Blueprint) map[string]string {
	o := placedOverlay(b)
	if o == nil {
		return nil
	}
	entries := make(map[string]string, len(b.Nodes))
	for i := range b.Nodes {
		m := b.Nodes[i].Overlay
		if !isPeer(m) {
			continue
		}
		text := "[Peer]\nPublicKey = " + m.PublicKey + "\nAllowedIPs = " + m.Address + "\n"
		if m.Endpoint != "" {
			text += "Endpoint = " + endpoint(m.Endpoint, o.Port) + "\n"
		}
		entries[b.Nodes[i].ID] = text
	}
	return entries
}
