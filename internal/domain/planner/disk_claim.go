package planner

import (
	"muster.internal/api"
	"muster.internal/api/module"
)

type diskUseKey struct {
	m    *module.Module
	role module.DiskRole
}

// diskUse is m.DiskUse, which is too slow to repeat for every disk of the fleet.
func (p *plan) diskUse(m *module.Module, role module.DiskRole) module.DiskUse {
	key := diskUseKey{m, role}
	use, known := p.diskUses[key]
	if !known {
		if p.diskUses == nil {
			p.diskUses = map[diskUseKey]module.DiskUse{}
		}
		use = m.DiskUse(role)
		p.diskUses[key] = use
	}
	return use
}

// diskHolder returns what keeps a placement of m from using disk d like this, or nil. It ignores the
// placement with the ID except.
func (p *plan) diskHolder(n *node, d *Disk, m *module.Module, use module.DiskUse, except string) rejection {
	if own := n.in.ownDisk(d.ID); own != nil {
		return takenByOwn.with(own.Ref)
	}
	for at := range n.now.Placements {
		pl, role := &n.now.Placements[at], module.DurableDisk
		if pl.Transient == d.ID {
			role = module.TransientDisk
		} else if pl.Disk != d.ID {
			continue
		}
		if pl.ID == except {
			continue
		}
		other := p.diskUse(p.versionOf(pl), role)
		leftData := pl.LeftData() && role == module.DurableDisk && pl.Module != m.Name
		switch {
		case !use.Excludes(other):
		case !pl.Gone():
			return takenByModule.with(pl.Module)
		case leftData && (use.Whole || other.Whole): // otherwise its file system can be mounted in another place
			return takenByLeftData.with(pl.Module)
		}
	}
	return nil
}

// diskUpdateBlocker returns why pl cannot use its disks as version m would, or nil.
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

// noDiskReason returns the reason why a node has no disk for m, and adds that it has one that is failing
// or taken. It names no disk, because equal reasons are counted together.
func (p *plan) noDiskReason(n *node, m *module.Module, role module.DiskRole, reason rejection) rejection {
	for i := range n.in.Disks {
		d := &n.in.Disks[i]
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
