package planner

import (
	"slices"

	"muster.internal/api"
)

// confirmProgress advances placements from the inventory: reserved ones become placed
// and removed ones become gone. It never moves one backwards, because the inventory may
// be stale.
func (p *plan) confirm(n *node) {
	p.drop(n)
	n.up = make([]bool, len(n.now.Placements))
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if n.up[at] = n.available(pl, at); n.up[at] && pl.State != api.PlacementReserved {
			continue
		}
		switch {
		case n.gone(): // handled by handleExpunged
		case pl.Declared() && n.up[at]:
			p.place(n, at)
		case pl.Declared() && pl.State == api.PlacementReserved:
			p.wait(n.of(pl), "%s on %s is not up yet: %s", pl.Name, n.title(), n.notUp(pl, at))
		case pl.Declared():
			p.note(n.of(pl), "%s on %s is not available: %s", pl.Name, n.title(), n.notUp(pl, at))
		case pl.AsOf > 0 && !pl.Ready:
			p.ready(n, at)
		}
	}
}

// dropCleaned removes placements that are gone and cleaned up.
func (p *plan) drop(n *node) {
	clean := func(pl api.BlueprintPlacement) bool { return pl.Gone() && p.in.Cleaned[pl.ID] }
	if len(p.in.Cleaned) == 0 || !slices.ContainsFunc(n.now.Placements, clean) {
		return
	}
	var left []api.BlueprintPlacement
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; !clean(*pl) {
			left = append(left, *pl)
		} else {
			p.did(n.of(pl), "%s on %s is cleaned up and dropped from the blueprint", pl.Name, n.title())
		}
	}
	n.now.Placements, n.own, n.changed = left, true, true
}

// markPlaced marks a reserved placement as placed.
func (p *plan) place(n *node, at int) {
	m := p.defs[key{n.now.Placements[at].Module, n.now.Placements[at].Version}]
	arrived := m != nil && m.HandOver != nil && n.now.Placements[at].Replaces != ""
	if arrived && n.leftAlone() {
		return
	}
	pl := n.edit(at)
	if arrived {
		pl.Since = n.tell() // switch from the hand-over resources to the module's own
	}
	pl.State = api.PlacementPlaced
	p.did(n.of(pl), "%s on %s is up", pl.Name, n.title())
}

// confirmGone marks a removed placement ready for cleanup once the agent confirms that
// it is gone.
func (p *plan) ready(n *node, at int) {
	pl, s := &n.now.Placements[at], n.seen()
	switch {
	case s == nil || s.Reconciled < pl.AsOf:
		p.wait(n.of(pl), "%s is still being removed from %s: %s", pl.Name, n.title(), n.behind(pl.AsOf))
	case s.observed(pl.ID, at) != nil:
		p.wait(n.of(pl), "%s is still being removed from %s: the agent still reports it%s", pl.Name, n.title(), because(s.observed(pl.ID, at).Reason))
	default:
		pl = n.edit(at)
		pl.Ready = true
		p.did(n.of(pl), "%s is gone from %s", pl.Name, n.title())
	}
}

// handleExpunged ends all placements on an expunged or decommissioned node, and those
// on an expunged disk.
func (p *plan) expunge(n *node) {
	if n.gone() {
		p.expungeNode(n)
		return
	}
	if n.leftAlone() {
		return
	}
	for i := range n.in.Disks {
		if d := &n.in.Disks[i]; d.Policy == api.DiskPolicyExpunged {
			p.expungeDisk(n, d)
		}
	}
}

func (p *plan) expungeNode(n *node) {
	left := n.in.Policy == api.PolicyGracefulRemove // the agent has already removed everything
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; pl.Gone() {
			continue
		} else if (pl.Declared() || pl.Held) && left {
			p.did(n.of(pl), "%s on %s is removed: its node has left the fleet", pl.Name, n.title())
			p.end(n, at, api.PlacementRemoved)
		} else if pl.Declared() || pl.Held {
			p.lose(n, at, "with its node")
		}
		pl := n.edit(at)
		pl.Ready = true
	}
	for i := range n.now.Disks {
		if d := &n.now.Disks[i]; !d.Ready {
			n.editDisk(i).Ready = true
		}
	}
	if n.now.State != api.NodeDecommissioned {
		n.now.State, n.changed = api.NodeDecommissioned, true
		why := "expunged"
		if n.in.Policy != api.PolicyExpunged {
			why = "removed"
		}
		p.did(line{node: n.now.ID}, "node %s is %s and decommissioned: it gets no more declarations, and was not powered off", n.title(), why)
	}
}

// markLost records the unplanned loss of a placement.
func (p *plan) lose(n *node, at int, how string) {
	pl := n.edit(at)
	p.did(n.of(pl), "%s on %s is lost %s", pl.Name, n.title(), how)
	p.end(n, at, api.PlacementLost)
}

// endPlacement removes a placement from its node's declaration.
func (p *plan) end(n *node, at int, state api.PlacementState) {
	pl := n.edit(at)
	told := pl.Declared()
	pl.State = state
	switch {
	case told:
		pl.AsOf, n.up[at] = n.tell(), false
		p.kind(pl.Module).move(n.index)
	case pl.AsOf == 0: // never declared, so there is nothing to confirm
		pl.Ready = true
	}
	pl.Held = false
}

// expungeDisk marks the placements on a disk as lost. A placement that used it only as
// its transient disk restarts with another disk of the same node, if one has space.
func (p *plan) expungeDisk(n *node, d *Disk) {
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if !pl.Declared() && !pl.Held {
			continue
		}
		switch {
		case pl.Disk == d.ID:
			p.lose(n, at, "with its disk "+d.title())
		case pl.Transient == d.ID && !p.otherTransient(n, at, "its transient disk "+d.title()+" is expunged"):
			p.lose(n, at, "with its transient disk "+d.title()+"; no other disk on the node has enough space")
		}
	}
}

// switchTransient restarts a placement with another transient disk. It reports whether
// one was available.
func (p *plan) otherTransient(n *node, at int, why string) bool {
	pl := &n.now.Placements[at]
	m := p.defs[key{pl.Module, pl.Version}]
	if m == nil {
		return false
	}
	other := p.findDisk(n, m, m.Asks.TransientMiB, pl.Disk)
	if other == "" {
		return false
	}
	pl = n.edit(at)
	pl.Transient, pl.TransientIdentity = other, n.identity(other)
	if !pl.Held {
		pl.Since, n.up[at] = n.tell(), false
	}
	p.did(n.of(pl), "%s on %s is restarted on disk %s: %s", pl.Name, n.title(), n.diskTitle(other), why)
	return true
}
