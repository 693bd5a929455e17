package dev

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// checkNetwork returns an error if the node's network resource has moved its address to a VLAN.
// In the simulation the control plane cannot be reached from any VLAN. That lets users try a change
// that cuts a node off, and watch the agent revert it.
func (m *machine) checkNetwork() error {
	applied := m.node.Resources.Entries[resource.NetworkRef].From
	if applied == nil {
		return nil
	}
	isVLAN := func(id string) bool { return applied.Network.VLANs[id].ID != 0 }
	isNodeAddress := func(cidr string) bool { return strings.HasPrefix(cidr, m.node.Address+"/") }
	for _, l := range applied.Network.Links() {
		isTagged := isVLAN(l.ID) || slices.ContainsFunc(l.Lower, isVLAN)
		if isTagged && slices.ContainsFunc(l.Addresses, isNodeAddress) {
			return fmt.Errorf("no route to host: %s is on %s, but the control plane is on no VLAN", m.node.Address, l.ID)
		}
	}
	return nil
}
