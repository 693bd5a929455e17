package planner

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/proto/overlaykey"
)

// This file gives nodes their addresses in the WireGuard overlay, and decides which are peers.
// A change of peers restarts nothing, so it reaches all nodes at once, outside any rollout or budget.

// overlayConflict returns why m cannot be desired beside the overlay that the fleet has, or "".
// A node has one key and one address, so there is only one overlay.
func (p *plan) overlayConflict(m *module.Module) string {
	other := p.desiredOverlay()
	for i := 0; other == nil && m.Overlay != nil && p.in.Parent != nil && i < len(p.in.Parent.Nodes); i++ {
		other = p.placedOverlay(&p.in.Parent.Nodes[i])
	}
	switch {
	case m.Overlay == nil || other == nil:
		return ""
	case other.Name != m.Name:
		return rivalOverlay(m, []module.Module{*other})
	case *other.Overlay != *m.Overlay:
		return fmt.Sprintf("version %d has %s, but this one has %s; all peers must agree, so remove the module first", other.Version, other.Overlay, m.Overlay)
	}
	return ""
}

// rivalOverlay is like overlayConflict for modules that need not be placed yet.
func rivalOverlay(m *module.Module, all []module.Module) string {
	for i := range all {
		if m.Overlay != nil && all[i].Overlay != nil && all[i].Name != m.Name {
			return fmt.Sprintf("module %s already provides an overlay; remove it first", all[i].Name)
		}
	}
	return ""
}

// desiredOverlay returns the desired module that has an overlay, or nil.
func (p *plan) desiredOverlay() (found *module.Module) {
	for _, k := range p.moduleStates {
		if m := k.desired; m != nil && m.Overlay != nil && (found == nil || m.Name < found.Name) {
			found = m
		}
	}
	return found
}

// placedOverlay returns the module with an overlay that the node runs or will run again, or nil.
func (p *plan) placedOverlay(n *api.BlueprintNode) *module.Module {
	for i := 0; n.Overlay != nil && i < len(n.Placements); i++ {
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
	case inNetwork(n.now.Address, m.Overlay):
		return insideOverlay.with(m.Overlay.Network)
	case n.now.Overlay != nil && inNetwork(n.now.Overlay.Address, m.Overlay):
	case !overlaykey.IsPublicKey(n.in.OverlayKey):
		return overlayKeyMissing
	default:
		return overlayAddressMissing
	}
	return nil
}

func inNetwork(address string, o *module.Overlay) bool {
	a, err := netip.ParseAddr(address)
	return err == nil && o.Prefix().Contains(a)
}

// assignOverlayAddresses gives an address to each node that the overlay's module suits. It goes on
// from the last one assigned, so that an address is reused as late as possible.
func (p *plan) assignOverlayAddresses() {
	if p.in.Parent != nil {
		p.lastOverlayAddress = p.in.Parent.LastOverlayAddress
	}
	m := p.desiredOverlay()
	if m == nil {
		return
	}
	taken, full, plain := map[string]bool{}, false, *m
	plain.Overlay = nil
	for i := range p.nodes {
		if o := p.nodes[i].now.Overlay; o != nil {
			taken[o.Address] = true
		}
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.now.Overlay != nil && inNetwork(n.now.Overlay.Address, m.Overlay) || !n.mayPeer() || n.seen() == nil || p.unmetRequirement(n, &plain) != nil {
			continue
		}
		if !overlaykey.IsPublicKey(n.in.OverlayKey) || inNetwork(n.now.Address, m.Overlay) {
			p.reportNote(subject{node: n.now.ID, module: m.Name}, "node %s does not join the overlay: it is %s", n.title(), n.overlayRequirement(m))
			continue
		}
		address := ""
		if !full {
			address = nextFreeAddress(m.Overlay.Prefix(), p.lastOverlayAddress, taken)
		}
		if full = address == ""; full {
			p.reportRefusal(subject{node: n.now.ID, module: m.Name}, "cannot give %s an overlay address: %s is full; remove module %s, and add it with a larger network", n.title(), m.Overlay.Network, m.Name)
			continue
		}
		n.now.Overlay, n.changed, taken[address], p.lastOverlayAddress = &api.OverlayMember{Address: address}, true, true, address
		p.reportDone(subject{node: n.now.ID, module: m.Name}, "node %s gets overlay address %s", n.title(), address)
	}
}

// nextFreeAddress returns the first free address of the network after last, or "" if there is
// none. It wraps around, and skips the network's first and last address.
func nextFreeAddress(network netip.Prefix, last string, taken map[string]bool) string {
	a, _ := netip.ParseAddr(last) // empty at first
	for range len(taken) + 1 {
		if a = a.Next(); !network.Contains(a.Prev()) || !network.Contains(a.Next()) {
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
	return !n.isFrozen() && !n.isGone() && n.now.State != api.NodeDecommissioned
}

// updateOverlayPeers records each node's key and endpoint, from which the list of peers follows.
// A node is a peer before its placement is created, so that a rollout does not change the list with
// each batch.
func (p *plan) updateOverlayPeers() {
	desired := p.desiredOverlay()
	holders := map[string]*node{}
	for i := range p.nodes {
		if o := p.nodes[i].now.Overlay; o != nil && o.PublicKey != "" {
			holders[o.PublicKey] = &p.nodes[i]
		}
	}
	p.setOverlayMembers(func(n *node) api.OverlayMember {
		is, m := *n.now.Overlay, p.placedOverlay(&n.now)
		if m == nil && desired != nil && n.mayPeer() && n.seen() != nil && p.unmetRequirement(n, desired) == nil {
			m = desired
		}
		if m == nil || !n.mayPeer() {
			return api.OverlayMember{Address: is.Address}
		}
		if p.acceptsOverlayKey(n, holders) {
			if is.PublicKey != "" {
				is.KeyAt = p.in.CreatedAt
			}
			is.PublicKey, holders[n.in.OverlayKey] = n.in.OverlayKey, n
		}
		if is.PublicKey != "" && !inNetwork(n.now.Address, m.Overlay) { // otherwise the tunnel would carry itself
			is.Endpoint = n.now.Address
			if is.Endpoint == "" {
				is.Endpoint = n.in.Loopback
			}
		}
		return is
	})
}

// acceptsOverlayKey reports whether the key that the node reports is new and takes effect now.
func (p *plan) acceptsOverlayKey(n *node, holders map[string]*node) bool {
	was, reported := n.now.Overlay, n.in.OverlayKey
	interval := addressDamping * time.Duration(p.in.Budget.MinHealthySeconds) * time.Second
	switch due := was.KeyAt.Add(interval); {
	case was.PublicKey == "" && reported == "":
		p.reportNote(subject{node: n.now.ID}, "node %s is not an overlay peer until its agent reports a new key", n.title())
	case reported == was.PublicKey || !overlaykey.IsPublicKey(reported):
	case holders[reported] != nil:
		p.reportRefusal(subject{node: n.now.ID}, "the overlay key of %s is rejected: it belongs to %s; enroll the node again to replace it", n.title(), holders[reported].title())
	case due.Sub(p.in.CreatedAt) <= interval && !p.hasPassed(due): // each change is sent to every peer
		p.reportNote(subject{node: n.now.ID}, "node %s keeps its overlay key for now: it last changed less than %v ago", n.title(), interval)
	default:
		return true
	}
	return false
}

// setOverlayMembers calls next for each node that has an address, and applies the results.
func (p *plan) setOverlayMembers(next func(*node) api.OverlayMember) {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.now.Overlay == nil {
			continue
		}
		was, is := *n.now.Overlay, next(n)
		if is == was {
			continue
		}
		switch at := (subject{node: n.now.ID}); {
		case is.PublicKey == "":
			p.reportDone(at, "node %s leaves the overlay", n.title())
		case was.PublicKey == "":
			p.reportDone(at, "node %s joins the overlay as %s", n.title(), is.Address)
		case was.PublicKey != is.PublicKey:
			p.reportDone(at, "node %s has a new overlay key", n.title())
		default:
			p.reportDone(at, "the overlay reaches %s at %s", n.title(), cmp.Or(is.Endpoint, "no address"))
		}
		n.now.Overlay, n.changed = &is, true
		if was.PublicKey != is.PublicKey && p.declaresOverlay(n) { // its own declaration has its key
			n.bumpGeneration()
		}
	}
}

func (p *plan) declaresOverlay(n *node) bool {
	return n.now.Overlay != nil && slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
		m := p.versionOf(&pl)
		return m != nil && m.Overlay != nil && pl.Declared()
	})
}

// RevokeOverlayPeers returns a child of in.Parent, which must exist, in which disabled and expunged
// nodes have left the overlay, and the shared sets have versions above those that a restore has lost. It
// changes nothing else, so it is safe while planning is stopped. The report's Blueprint is empty if there
// is nothing to do.
func RevokeOverlayPeers(in Input) (api.Blueprint, api.PlanReport) {
	b, inputs := *in.Parent, make(map[string]*Node, len(in.Nodes))
	p := &plan{in: &in, defs: map[key]*module.Module{}, nodes: make([]node, len(b.Nodes))}
	for i := range b.Modules {
		p.defs[key{b.Modules[i].Name, b.Modules[i].Version}] = &b.Modules[i]
	}
	for i := range in.Nodes {
		inputs[in.Nodes[i].ID] = &in.Nodes[i]
	}
	for i := range b.Nodes {
		p.nodes[i] = node{index: i, in: inputs[b.Nodes[i].ID], now: b.Nodes[i]}
	}
	p.setOverlayMembers(func(n *node) api.OverlayMember {
		if n.mayPeer() {
			return *n.now.Overlay
		}
		return api.OverlayMember{Address: n.now.Overlay.Address}
	})
	reason := "overlay peers revoked"
	if p.reissuesShared() {
		reason = "the database was restored"
	} else if len(p.report.Done) == 0 {
		return api.Blueprint{}, api.PlanReport{}
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		n.now.Generation = cmp.Or(n.newGeneration, n.now.Generation)
	}
	b.ID, b.Parent, b.CreatedAt, b.Reason, b.Nodes = in.ID, b.ID, in.CreatedAt, reason, p.blueprintNodes()
	blueprint.VersionShared(in.Parent, &b, p.sharedFloors())
	p.report.Parent, p.report.Blueprint = b.Parent, b.ID
	return b, p.report
}
