package blueprint

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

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
	case self.PublicKey == "":
		return "", true
	}
	id := "overlay peers " + strconv.Itoa(o.Port)
	if _, cached := r.lists[id]; !cached {
		all := new(strings.Builder)
		for i := range r.b.Nodes {
			all.WriteString(formatPeer(r.b.Nodes[i].Overlay, o.Port))
		}
		r.lists[id] = all.String()
	}
	// The first line makes a node load its own new key.
	return "# This node is " + self.PublicKey + "\n" + strings.Replace(r.lists[id], formatPeer(self, o.Port), "", 1), true
}

// formatPeer returns the section for m, or "" if it is not a peer. An address without a prefix
// length stands for itself alone, so a peer cannot send from another's.
func formatPeer(m *api.OverlayMember, port int) string {
	if m == nil || m.PublicKey == "" {
		return ""
	}
	text := fmt.Sprintf("[Peer]\nPublicKey = %s\nAllowedIPs = %s\n", m.PublicKey, m.Address)
	if m.Endpoint != "" {
		text += "Endpoint = " + endpoint(m.Endpoint, port) + "\n"
	}
	return text
}
