package dev

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// checkNetwork returns an error if the node's network resource has moved its address to a VLAN.
// The simulated switches carry the control plane's network only untagged, so that users can watch
// a change revert itself.
func (m *machine) checkNetwork() error {
	r := m.node.Resources.Entries[resource.NetworkRef].From
	if r == nil {
		return nil
	}
	for _, l := range r.Network.Links() {
		isVLAN := func(id string) bool { return r.Network.VLANs[id].ID != 0 }
		hasAddress := slices.ContainsFunc(l.Addresses, func(a string) bool { return strings.HasPrefix(a, m.node.Address+"/") })
		if hasAddress && (isVLAN(l.ID) || slices.ContainsFunc(l.Lower, isVLAN)) {
			return fmt.Errorf("no route to host: %s is on %s, but the control plane is on no VLAN", m.node.Address, l.ID)
		}
	}
	return nil
}
