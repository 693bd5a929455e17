package blueprint

import (
	"cmp"
	"reflect"
	"strconv"

	"muster.internal/api"
	"muster.internal/api/module"
)

// overlayVariable returns the value of an overlay template variable for placement p on node n. It
// returns false if p's module has no overlay.
func (r *Renderer) overlayVariable(n *api.BlueprintNode, p *api.BlueprintPlacement, name string) (string, bool) {
	o := r.modules[key{p.Module, p.Version}].Overlay
	self := cmp.Or(n.Overlay, &api.OverlayMember{})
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
	// The remaining variable is the list of peers. The list itself is delivered separately from the
	// declaration, so the value is only a comment line. That line makes the rendered file change when the
	// node's own key changes, so that the node loads the new key.
	return "# This node is " + self.PublicKey + "\n", true
}

func isPeer(m *api.OverlayMember) bool { return m != nil && m.PublicKey != "" }

// placedOverlay returns the overlay network that the nodes of b run, or nil. It ignores placements
// that have ended, because they may belong to an earlier overlay.
func placedOverlay(b *api.Blueprint) *module.Overlay {
	for i := range b.Nodes {
		if !isPeer(b.Nodes[i].Overlay) {
			continue
		}
		for k := range b.Nodes[i].Placements {
			p := &b.Nodes[i].Placements[k]
			if m := VersionIn(b, p); m != nil && m.Overlay != nil && !p.HasEnded() {
				return m.Overlay
			}
		}
	}
	return nil
}

// hasSamePeers reports whether peerEntries is sure to return the same for a and b. It compares the nodes'
// members by pointer, because a blueprint shares the unchanged ones with its parent.
func hasSamePeers(a, b *api.Blueprint) bool {
	if len(a.Nodes) != len(b.Nodes) || !reflect.DeepEqual(placedOverlay(a), placedOverlay(b)) {
		return false
	}
	for i := range a.Nodes {
		if a.Nodes[i].ID != b.Nodes[i].ID || a.Nodes[i].Overlay != b.Nodes[i].Overlay {
			return false
		}
	}
	return true
}

// peerEntries returns the WireGuard [Peer] section of each peer, by node ID. AllowedIPs holds only
// the peer's own address, so that a peer cannot send from the address of another.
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
