package planner

import (
	"cmp"
	"fmt"
	"net/netip"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/proto/overlaykey"
)

// This file gives nodes their addresses in the WireGuard overlay, and decides which are peers.
// A change of peers restarts nothing, so it reaches all nodes at once, outside any rollout or budget.

// overlayConflict returns why the overlay of m conflicts with the one that the fleet has, or "". A
// node has one key and one address, so there can be only one overlay, and all nodes must agree on
// its settings.
func (p *plan) overlayConflict(m *module.Module) string {
	if m.Overlay == nil {
		return ""
	}
	other := p.desiredOverlay()
	if other == nil && p.input.Parent != nil {
		for i := range p.input.Parent.Nodes {
			other = p.placedOverlay(&p.input.Parent.Nodes[i])
			if other != nil {
				break
			}
		}
	}
	switch {
	case other == nil:
		return ""
	case other.Name != m.Name:
		return secondOverlayReason(m, []module.Module{*other})
	case *other.Overlay != *m.Overlay:
		return fmt.Sprintf("version %d has %s, but this one has %s; all peers must agree, so remove the module first",
			other.Version, other.Overlay, m.Overlay)
	}
	return ""
}

// secondOverlayReason returns why m must be refused if both m and another of the given modules have an
// overlay. Otherwise it returns "".
func secondOverlayReason(m *module.Module, all []module.Module) string {
	for i := range all {
		if m.Overlay != nil && all[i].Overlay != nil && all[i].Name != m.Name {
			return fmt.Sprintf("module %s already provides an overlay; remove it first", all[i].Name)
		}
	}
	return ""
}

// desiredOverlay returns the desired module that has an overlay, or nil.
func (p *plan) desiredOverlay() (found *module.Module) {
	for _, mod := range p.moduleStates {
		m := mod.desired
		if m == nil || m.Overlay == nil {
			continue
		}
		if found == nil || m.Name < found.Name { // choose by name, so that the map's order does not matter
			found = m
		}
	}
	return found
}

// placedOverlay returns the module with an overlay that the node runs or will run again, or nil.
func (p *plan) placedOverlay(n *api.BlueprintNode) *module.Module {
	if n.Overlay == nil {
		return nil
	}
	for i := range n.Placements {
		pl := &n.Placements[i]
		if m := p.versionOf(pl); m != nil && m.Overlay != nil && !pl.HasEnded() {
			return m
		}
	}
	return nil
}

// overlayRequirement returns why the node cannot join m's overlay, or nil if it can.
func (n *node) overlayRequirement(m *module.Module) rejection {
	switch {
	case m.Overlay == nil:
	case inNetwork(n.planned.Address, m.Overlay):
		return insideOverlay.with(m.Overlay.Network)
	case n.hasAddressIn(m.Overlay): // the node can join
	case !overlaykey.IsPublicKey(n.input.OverlayKey):
		return overlayKeyMissing
	default:
		return overlayAddressMissing
	}
	return nil
}

// hasAddressIn reports whether the node has been assigned an address in the overlay's network.
func (n *node) hasAddressIn(o *module.Overlay) bool {
	return n.planned.Overlay != nil && inNetwork(n.planned.Overlay.Address, o)
}

func inNetwork(address string, o *module.Overlay) bool {
	a, err := netip.ParseAddr(address)
	return err == nil && o.Prefix().Contains(a)
}

// assignOverlayAddresses gives an overlay address to each node that meets the requirements of the
// overlay's module. It continues after the address that was assigned last, so that an address is
// reused as late as possible.
func (p *plan) assignOverlayAddresses() {
	if p.input.Parent != nil {
		p.lastOverlayAddress = p.input.Parent.LastOverlayAddress
	}
	m := p.desiredOverlay()
	if m == nil {
		return
	}
	// The module's requirements include an overlay address, so check them on a copy without the overlay.
	withoutOverlay := *m
	withoutOverlay.Overlay = nil
	var taken map[string]bool // nil until a node needs an address
	isFull := false
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.hasAddressIn(m.Overlay) || !p.suitsOverlay(n, &withoutOverlay) {
			continue
		}
		about := subject{node: n.planned.ID, module: m.Name}
		if !overlaykey.IsPublicKey(n.input.OverlayKey) || inNetwork(n.planned.Address, m.Overlay) {
			p.reportNote(about, overlayNotJoined, n.title(), n.overlayRequirement(m))
			continue
		}
		if taken == nil {
			taken = p.overlayAddresses()
		}
		address := ""
		if !isFull {
			address = nextFreeAddress(m.Overlay.Prefix(), p.lastOverlayAddress, taken)
		}
		if address == "" {
			isFull = true
			p.reportRefusal(about, overlayFull, n.title(), m.Overlay.Network, m.Name)
			continue
		}
		n.planned.Overlay = &api.OverlayMember{Address: address}
		n.changed = true
		taken[address] = true
		p.lastOverlayAddress = address
		p.reportDone(about, overlayAddressAssigned, n.title(), address)
	}
}

// overlayAddresses returns the set of the overlay addresses that nodes have.
func (p *plan) overlayAddresses() map[string]bool {
	taken := make(map[string]bool, len(p.nodes))
	for i := range p.nodes {
		if o := p.nodes[i].planned.Overlay; o != nil {
			taken[o.Address] = true
		}
	}
	return taken
}

// suitsOverlay reports whether node n is trusted, has an agent that has reported, and meets the
// requirements of m, the overlay's module.
func (p *plan) suitsOverlay(n *node, m *module.Module) bool {
	return n.mayPeer() && n.seen() != nil && p.unmetRequirement(n, m) == nil
}

// nextFreeAddress returns the first free address of the network after lastAssigned, or "" if
// there is none. It wraps around, and skips the network's lowest and highest address.
func nextFreeAddress(network netip.Prefix, lastAssigned string, taken map[string]bool) string {
	// Before any address has been assigned, this fails and the loop begins at the start of the network.
	a, _ := netip.ParseAddr(lastAssigned)
	for range len(taken) + 1 { // enough tries to get past every taken address
		a = a.Next()
		if !network.Contains(a.Prev()) || !network.Contains(a.Next()) {
			a = network.Addr().Next()
		}
		if !taken[a.String()] {
			return a.String()
		}
	}
	return ""
}

// mayPeer reports whether the control plane still trusts the node.
func (n *node) mayPeer() bool {
	return !n.isUnapproved() && !n.hasLeftFleet() && n.planned.State != api.NodeDecommissioned
}

// updateOverlayPeers records each node's public key and endpoint, from which the list of peers is
// derived. A node becomes a peer even before the overlay's module is placed on it, so that the module's
// rollout does not change the list with each batch of nodes.
func (p *plan) updateOverlayPeers() {
	desired := p.desiredOverlay()
	holders := p.keyHolders()
	p.setOverlayMembers(func(n *node) api.OverlayMember {
		member := *n.planned.Overlay
		m := p.placedOverlay(&n.planned)
		if m == nil && desired != nil && p.suitsOverlay(n, desired) {
			m = desired
		}
		if m == nil || !n.mayPeer() {
			return api.OverlayMember{Address: member.Address} // without a key it is no peer, but it keeps its address
		}
		if p.acceptsOverlayKey(n, holders) {
			if member.PublicKey != "" {
				member.KeyAt = p.input.CreatedAt
			}
			member.PublicKey = n.input.OverlayKey
			holders[member.PublicKey] = n
		}
		// An endpoint inside the overlay's network would be routed through the tunnel itself.
		if member.PublicKey != "" && !inNetwork(n.planned.Address, m.Overlay) {
			member.Endpoint = n.planned.Address
			if member.Endpoint == "" {
				member.Endpoint = n.input.Loopback
			}
		}
		return member
	})
}

// keyHolders maps each public key in use to its node. The map is needed only to check a key that has changed,
// so it is nil if there is none.
func (p *plan) keyHolders() map[string]*node {
	anyNewKey := false
	for i := range p.nodes {
		if n := &p.nodes[i]; n.input != nil && n.planned.Overlay != nil {
			anyNewKey = anyNewKey || n.input.OverlayKey != n.planned.Overlay.PublicKey
		}
	}
	if !anyNewKey {
		return nil
	}
	holders := make(map[string]*node, len(p.nodes))
	for i := range p.nodes {
		if o := p.nodes[i].planned.Overlay; o != nil && o.PublicKey != "" {
			holders[o.PublicKey] = &p.nodes[i]
		}
	}
	return holders
}

// acceptsOverlayKey reports whether node n has reported a new, valid key that may take effect now.
// holders maps each key in use to its node.
func (p *plan) acceptsOverlayKey(n *node, holders map[string]*node) bool {
	current, reported := n.planned.Overlay, n.input.OverlayKey
	switch {
	case current.PublicKey == "" && reported == "":
		p.reportNote(subject{node: n.planned.ID}, overlayAwaitsNewKey, n.title())
	case reported == current.PublicKey || !overlaykey.IsPublicKey(reported):
	case holders[reported] != nil:
		p.reportRefusal(subject{node: n.planned.ID}, overlayKeyRejected, n.title(), holders[reported].title())
	case p.isTooSoon(current.KeyAt): // limit the rate of key changes, because each is sent to every peer
		p.reportNote(subject{node: n.planned.ID}, overlayKeyChangeDamped, n.title(), p.dampingInterval())
	default:
		return true
	}
	return false
}

// setOverlayMembers sets the overlay address, key and endpoint of each node that has an overlay address
// to what the given function returns. It adds each change to the plan report.
func (p *plan) setOverlayMembers(next func(*node) api.OverlayMember) {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.planned.Overlay == nil {
			continue
		}
		before, after := *n.planned.Overlay, next(n)
		if after == before {
			continue
		}
		switch about := (subject{node: n.planned.ID}); {
		case after.PublicKey == "":
			p.reportDone(about, overlayLeft, n.title())
		case before.PublicKey == "":
			p.reportDone(about, overlayJoined, n.title(), after.Address)
		case before.PublicKey != after.PublicKey:
			p.reportDone(about, overlayKeyChanged, n.title())
		default:
			p.reportDone(about, overlayEndpointChanged, n.title(), cmp.Or(after.Endpoint, "no address"))
		}
		n.planned.Overlay, n.changed = new(after), true
		if before.PublicKey != after.PublicKey && p.declaresOverlay(n) { // the node's declaration contains its own key
			n.bumpGeneration()
		}
	}
}

// declaresOverlay reports whether the node has a running placement of a module with an overlay.
func (p *plan) declaresOverlay(n *node) bool {
	return n.planned.Overlay != nil && n.anyPlacement(func(pl *api.BlueprintPlacement) bool {
		m := p.versionOf(pl)
		return m != nil && m.Overlay != nil && pl.Declared()
	})
}

// RevokeOverlayPeers returns a successor of the blueprint in.Parent in which disabled and expunged nodes
// are no longer overlay peers. After a restore of the database, it also gives the DNS zone and the
// overlay's peer list higher version numbers than any that the nodes may have seen. It changes nothing
// else, so it is safe while planning is stopped.
// in.Parent must not be nil. The report's Blueprint is empty if there is nothing to do.
func RevokeOverlayPeers(in Input) (api.Blueprint, api.PlanReport) {
	b := *in.Parent
	p := &plan{input: &in, versions: indexVersions(in.Parent), nodes: make([]node, len(b.Nodes))}
	inputs := make(map[string]*Node, len(in.Nodes))
	for i := range in.Nodes {
		inputs[in.Nodes[i].ID] = &in.Nodes[i]
	}
	for i := range b.Nodes {
		p.nodes[i] = node{index: i, input: inputs[b.Nodes[i].ID], planned: b.Nodes[i]}
	}
	p.setOverlayMembers(func(n *node) api.OverlayMember {
		if n.mayPeer() {
			return *n.planned.Overlay
		}
		return api.OverlayMember{Address: n.planned.Overlay.Address}
	})
	reason := "overlay peers revoked"
	if p.reissuesShared() { // the DNS zone or the peer list needs a new version
		reason = "the database was restored"
	} else if len(p.report.Done) == 0 {
		return api.Blueprint{}, api.PlanReport{}
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		n.planned.Generation = cmp.Or(n.newGeneration, n.planned.Generation)
	}
	b.ID, b.Parent = in.ID, in.Parent.ID
	b.CreatedAt, b.Reason = in.CreatedAt, reason
	b.Nodes = p.blueprintNodes()
	// Set the version numbers of the DNS zone and the peer list.
	blueprint.VersionShared(in.Parent, &b, p.sharedFloors())
	p.report.Parent, p.report.Blueprint = b.Parent, b.ID
	return b, p.report
}
