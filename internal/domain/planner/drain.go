package planner

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// quiesce stops the placements that do not move off a quiescing node. They keep their
// capacity and are not replaced elsewhere.
func (p *plan) quiesce(i int) {
	n := &p.nodes[i]
	if n.leftAlone() || n.gone() || n.in.Policy != api.PolicyQuiesce || n.now.State == api.NodeQuiesced {
		return
	}
	if len(n.in.Claims) > 0 {
		p.wait(line{node: n.now.ID}, "node %s is not quiesced yet: %s still needs it", n.title(), strings.Join(n.in.Claims, ", "))
		return
	}
	still := ""
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if pl.Kind == api.PlacementBase || pl.Gone() {
			continue
		}
		if pl.Declared() && pl.State != api.PlacementMoving {
			p.stop(i, at)
			pl = &n.now.Placements[at]
		}
		if pl.Declared() || pl.AsOf > 0 && !pl.Ready {
			still = pl.Name
		}
	}
	if still != "" {
		p.wait(line{node: n.now.ID}, "node %s is not quiesced yet: %s is still running", n.title(), still)
		return
	}
	n.now.State, n.changed = api.NodeQuiesced, true
	p.did(line{node: n.now.ID}, "node %s is quiesced: only base modules are running", n.title())
}

// stopPlacement removes a placement from its node's declaration but keeps its capacity
// reserved.
func (p *plan) stop(i, at int) {
	n := &p.nodes[i]
	pl := &n.now.Placements[at]
	k := p.kind(pl.Module)
	if why := p.spared(k, ref{i, at}); why != "" {
		p.wait(n.of(pl), "%s on %s cannot be stopped yet: %s", pl.Name, n.title(), why)
		return
	}
	if n.up[at] {
		k.available--
	}
	pl = n.edit(at)
	pl.State, pl.Held, pl.AsOf, n.up[at] = api.PlacementReserved, true, n.tell(), false
	k.move(i)
	p.did(n.of(pl), "%s on %s is stopped for the quiesce; its capacity stays reserved", pl.Name, n.title())
}

// removeNode advances a graceful removal. Once the node's replicas have moved, it
// removes the remaining placements, and decommissions the node when the agent confirms.
func (p *plan) remove(i int) {
	n := &p.nodes[i]
	if n.leftAlone() || n.gone() || n.in.Policy != api.PolicyGracefulRemove || n.now.State == api.NodeDecommissioned {
		return
	}
	stays := func(format string, args ...any) {
		p.wait(line{node: n.now.ID}, "node %s cannot be removed yet: %s", n.title(), fmt.Sprintf(format, args...))
	}
	if len(n.in.Claims) > 0 {
		stays("%s still needs it", strings.Join(n.in.Claims, ", "))
		return
	}
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; !pl.Gone() && p.chosen(pl) {
			stays("%s is still on it", pl.Name)
			return
		}
	}
	left := ""
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if pl.Declared() || pl.Held {
			if why := p.spared(p.kind(pl.Module), ref{i, at}); why != "" {
				stays("%s is still needed: %s", pl.Name, why)
				return
			}
			p.take(p.kind(pl.Module), ref{i, at}, api.PlacementRemoved, "its node is being removed")
		}
		if pl := &n.now.Placements[at]; !pl.Gone() {
			left = pl.Name
		}
	}
	if left != "" {
		stays("waiting for the agent to remove %s", left)
		return
	}
	n.now.State, n.changed = api.NodeDecommissioned, true
	for d := range n.now.Disks {
		n.editDisk(d).Ready = true
	}
	p.did(line{node: n.now.ID}, "node %s is decommissioned: it has no placements, and was not powered off", n.title())
}

// isReplica reports whether pl is a replica, which must be replaced before it is
// removed.
func (p *plan) chosen(pl *api.BlueprintPlacement) bool {
	m := p.defs[key{pl.Module, pl.Version}]
	return m != nil && m.Place.Replicas > 0
}

func (n *node) editDisk(i int) *api.BlueprintDisk {
	n.now.Disks, n.changed = slices.Clone(n.now.Disks), true
	return &n.now.Disks[i]
}

// removeDisks advances the removal of node i's disks.
func (p *plan) disks(i int) {
	n := &p.nodes[i]
	if n.leftAlone() || n.now.State == api.NodeDecommissioned {
		return
	}
	for d := len(n.now.Disks) - 1; d >= 0; d-- {
		id := n.now.Disks[d].ID
		if in := n.disk(id); in != nil && (in.Policy == api.DiskPolicyInService || in.State == api.DiskDecommissioned && !n.uses(id)) {
			n.now.Disks, n.changed = slices.Delete(slices.Clone(n.now.Disks), d, d+1), true
			what := "stays in service: its removal was canceled"
			if in.State == api.DiskDecommissioned {
				what = "is decommissioned and dropped from the blueprint"
			}
			p.did(line{node: n.now.ID, disk: id}, "disk %s of %s %s", n.diskTitle(id), n.title(), what)
		}
	}
	for d := range n.in.Disks {
		if in := &n.in.Disks[d]; in.Policy != api.DiskPolicyInService && in.State != api.DiskDecommissioned {
			p.diskLeaves(i, in)
		}
	}
}

// isReleased reports whether d is being gracefully removed and has no claims. d may be
// nil.
func (d *Disk) released() bool {
	return d != nil && d.Policy == api.DiskPolicyGracefulRemove && len(d.Claims) == 0
}

// usesDisk reports whether any placement may still have data on the disk.
func (n *node) uses(disk string) bool {
	return slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
		return !pl.Gone() && (pl.Disk == disk || pl.Transient == disk)
	})
}

func (p *plan) diskLeaves(i int, in *Disk) {
	n := &p.nodes[i]
	d, found := slices.BinarySearchFunc(n.now.Disks, in.ID, func(d api.BlueprintDisk, id string) int { return compareID(d.ID, id) })
	if !found {
		n.now.Disks, n.changed = slices.Insert(slices.Clone(n.now.Disks), d, api.BlueprintDisk{ID: in.ID}), true
		p.did(line{node: n.now.ID, disk: in.ID}, "disk %s of %s is being removed (%s)%s", in.title(), n.title(), in.Policy, because(n.cost(in)))
	}
	if n.now.Disks[d].Ready {
		return
	}
	at := line{node: n.now.ID, disk: in.ID}
	if !n.now.Disks[d].Unused {
		if why := p.diskHeld(i, in); why != "" {
			p.wait(at, "disk %s of %s cannot be removed yet: %s", in.title(), n.title(), why)
			return
		}
		leaving := n.editDisk(d)
		leaving.Unused, leaving.AsOf = true, max(n.now.Generation, n.told)
		p.did(at, "no placement on %s uses disk %s any more", n.title(), in.title())
	}
	s := n.seen()
	switch asOf := n.now.Disks[d].AsOf; {
	case s == nil || s.Reconciled < asOf:
		p.wait(at, "disk %s of %s is not decommissioned yet: %s", in.title(), n.title(), n.behind(asOf))
	case n.uses(in.ID), slices.ContainsFunc(s.Disks, func(d SeenDisk) bool { return d.ID == in.ID && d.InUse }):
		p.wait(at, "disk %s of %s is not decommissioned yet: the agent still uses it", in.title(), n.title())
	case s.Pooled[in.ID] != "":
		p.wait(at, "disk %s of %s is not decommissioned yet: %s", in.title(), n.title(), s.Pooled[in.ID])
	default:
		n.editDisk(d).Ready = true
		p.did(at, "disk %s of %s can be decommissioned: the agent no longer uses it", in.title(), n.title())
	}
}

// poolImpact describes the effect on the node's pool of removing a disk.
func (n *node) cost(in *Disk) string {
	if !in.Member {
		return ""
	}
	if in.ReplacedBy != "" {
		return "disk " + n.diskTitle(in.ReplacedBy) + " replaces it in the pool and receives its data first"
	}
	s := n.seen()
	if s == nil || s.Profile.Pool == nil {
		return "the pool's status is unknown"
	}
	return s.Profile.Pool.Cost(in.Identity)
}

// evacuateDisk moves or removes the placements on a departing disk. It returns what
// still blocks the removal, or "".
func (p *plan) diskHeld(i int, in *Disk) string {
	n := &p.nodes[i]
	if in.Policy != api.DiskPolicyExpunged && len(in.Claims) > 0 {
		return strings.Join(in.Claims, ", ") + " still needs it"
	}
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if !pl.Declared() && !pl.Held || pl.Disk != in.ID && pl.Transient != in.ID {
			continue
		}
		if pl.Disk == in.ID && p.chosen(pl) {
			return pl.Name + " is still on it"
		}
		k := p.kind(pl.Module)
		if why := p.spared(k, ref{i, at}); why != "" {
			return pl.Name + " is still needed: " + why
		}
		if pl.Disk == in.ID {
			p.take(k, ref{i, at}, api.PlacementRemoved, "its disk is being removed")
			continue
		}
		up := n.up[at]
		if !p.otherTransient(n, at, "its transient disk "+in.title()+" is being removed") {
			p.refuse(n.of(pl), "cannot move %s off transient disk %s of %s: no other disk on the node has enough space", pl.Name, in.title(), n.title())
			return pl.Name + " is still on it"
		} else if up {
			k.available--
		}
	}
	return ""
}
