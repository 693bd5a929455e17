package planner

import (
	"muster.internal/api"
	"muster.internal/api/module"
)

type diskUseKey struct {
	m    *module.Module
	role module.DiskRole
}

// diskUse returns m.DiskUse(role). It caches the result, because computing it for every disk of the
// fleet would be too slow.
func (p *plan) diskUse(m *module.Module, role module.DiskRole) module.DiskUse {
	cacheKey := diskUseKey{m, role}
	use, known := p.diskUses[cacheKey]
	if !known {
		if p.diskUses == nil {
			p.diskUses = map[diskUseKey]module.DiskUse{}
		}
		use = m.DiskUse(role)
		p.diskUses[cacheKey] = use
	}
	return use
}

// diskHolder returns why a placement of m cannot use disk d in the given way, or nil if it can. The
// rejection names what already has the disk: a resource declared directly on the node, another placement,
// or data that a placement has left behind. The placement whose ID is exceptID is ignored.
func (p *plan) diskHolder(n *node, d *Disk, m *module.Module, use module.DiskUse, exceptID string) rejection {
	if own := n.input.ownDisk(d.ID); own != nil {
		return takenByOwn.with(own.Ref)
	}
	for at := range n.planned.Placements {
		pl, role := &n.planned.Placements[at], module.DurableDisk
		if pl.Transient == d.ID {
			role = module.TransientDisk
		} else if pl.Disk != d.ID {
			continue
		}
		if pl.ID == exceptID {
			continue
		}
		other := p.diskUse(p.versionOf(pl), role)
		leftData := pl.LeftData() && role == module.DurableDisk && pl.Module != m.Name
		switch {
		case !use.Excludes(other):
		case !pl.Gone():
			return takenByModule.with(pl.Module)
		// Data that another module has left behind matters only if one of the two takes the whole disk.
		// Otherwise the disk's file system can simply be mounted in another place.
		case leftData && (use.Whole || other.Whole):
			return takenByLeftData.with(pl.Module)
		}
	}
	return nil
}

// diskUpdateBlocker returns why pl cannot be updated to version m, if m would use one of the
// placement's disks in a way that conflicts with another user of that disk. Otherwise it returns
// nil.
func (p *plan) diskUpdateBlocker(n *node, pl *api.BlueprintPlacement, m *module.Module) rejection {
	for role, id := range []string{module.DurableDisk: pl.Disk, module.TransientDisk: pl.Transient} {
		d, use := n.disk(id), p.diskUse(m, module.DiskRole(role))
		if d == nil || use == p.diskUse(p.versionOf(pl), module.DiskRole(role)) {
			continue
		}
		if holder := p.diskHolder(n, d, m, use, pl.ID); holder != nil {
			return diskNotShareable.with(d.title(), holder)
		}
	}
	return nil
}

// noDiskReason adds detail to the given rejection, which says that node n has no disk for m. If a disk
// would be suitable except that it is failing or in use, the result says so. It names no disk, so that
// nodes with equal reasons can be counted together.
func (p *plan) noDiskReason(n *node, m *module.Module, role module.DiskRole, reason rejection) rejection {
	for i := range n.input.Disks {
		d := &n.input.Disks[i]
		if n.wouldUseIfHealthy(d, m) {
			return exceptFailingDisk.with(reason)
		}
		if !n.diskUsable(d) || !module.Selects(m.Place.WhereDisk, d.Labels) {
			continue
		}
		if holder := p.diskHolder(n, d, m, p.diskUse(m, role), ""); holder != nil {
			return exceptTakenDisk.with(reason, holder)
		}
	}
	return reason
}

// wouldUseIfHealthy reports whether d is failing, and could otherwise take a placement of m.
func (n *node) wouldUseIfHealthy(d *Disk, m *module.Module) bool {
	return d.Failing && n.diskOffered(d) && module.Selects(m.Place.WhereDisk, d.Labels)
}
