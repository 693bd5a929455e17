package dev

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// route is the node's client.Addresses.Proxy, which net/http consults for every request. It names no proxy,
// and fails the request while the applied network cuts the node off.
func (l *linkedNode) route(*http.Request) (*url.URL, error) {
	if err := l.noRoute.Load(); err != nil {
		return nil, *err
	}
	return nil, nil
}

// updateRoute makes the node's requests follow the network that is applied now.
func (l *linkedNode) updateRoute() {
	if err := l.m.checkNetwork(); err != nil {
		l.noRoute.Store(&err)
	} else {
		l.noRoute.Store(nil)
	}
}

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
